"""Serves the application on a free loopback port, with a shortened calendar. Its argument is the demo's start time."""

import sys
import time
from datetime import timedelta

import uvicorn

from billing import dates, provider
from billing.app import app

MONTH = timedelta(seconds=1)

if __name__ == "__main__":
    dates.due_time = lambda start_time, month: start_time + month * MONTH
    dates.RETRY_DELAY = MONTH / 10
    provider.SETTLE_DELAY_S = 1
    dates.PAYOUT_CRON = "*/2 * * * * *"
    dates.PAYOUT_ID_FORMAT = "payout-%Y-%m-%d-%H%M%S"
    # After a kill, the schedule starts every earlier payout again, and none may run twice.
    dates.PAYOUT_CATCH_UP = timedelta(seconds=time.time() - float(sys.argv[1]) + 5)
    uvicorn.run(app, host="127.0.0.1", port=0, access_log=False, timeout_keep_alive=600)
