"""The billing calendar, in UTC."""

from datetime import datetime, timedelta

from dateutil.relativedelta import relativedelta

RETRY_AFTER = [timedelta(days=3), timedelta(days=6), timedelta(days=9)]
OVERDUE_AFTER = timedelta(days=10)
PAYOUT_CRON = "0 2 * * *"
PAYOUT_ID_FORMAT = "payout-%Y-%m-%d"
PAYOUT_CATCH_UP = timedelta(hours=24)


def due_time(start_time: datetime, month: int) -> datetime:
    """Count from the start, so that 31 January leads to the end of February and then to 31 March."""
    return start_time + relativedelta(months=month)
