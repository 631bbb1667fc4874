# Alerts for Prometheus. Each has a runbook of the same name in docs/guides/alerts.md.
#
# Use one `job` per ledger. The oldest node reports the gauges of the whole ledger.
#
# Severity `page` means that sagas are blocked or money may be misplaced. `ticket` can wait until morning.
# A comment marks each threshold that depends on your settings.
groups:
  - name: amends
    rules:
      # PromQL's `increase` misses the first value of a series, and a restart after which a counter has passed its old
      # value. So this rule copies the counters, and the next one compares each copy with the previous evaluation's.
      # To count another metric, add its name here. The dashboard needs no rules: it does the same in subqueries.
      - record: amends:counter:value
        expr: "label_replace({__name__=~'amends_node_start_time_seconds\
          |amends_(saga_started|saga_ended|saga_unproven|saga_signal_lost|saga_given_up|api_errors)_total\
          |amends_(node_fenced|peer_fenced|driver_failed|schedule_key_missed)_total\
          |amends_call_duration_seconds_count\
          |amends_(ledger_batch|compensation)_duration_seconds_bucket'},
          'counter', '$1', '__name__', '(.+)')"

      # A series gains the difference from its previous value. After failed scrapes, that is its last value before them.
      # It gains its whole value if it is new, if it has fallen, or if its node's start time has changed.
      #
      # A new start time counts only for a node with `up`, because a collector keeps exporting the old process's series.
      # A node that is over an hour old when it is first seen gains nothing, because its events may be as old.
      - record: amends:counter:gain
        expr: >-
          amends:counter:value - (amends:counter:value offset 1ms
          or last_over_time(amends:counter:value[1h] offset 1ms)
          unless on (job, instance) amends:counter:value{counter="amends_node_start_time_seconds"} offset 1ms) >= 0
          unless on (job, instance) (amends:counter:value{counter="amends_node_start_time_seconds"}
          != last_over_time(amends:counter:value{counter="amends_node_start_time_seconds"}[1h] offset 1ms)
          and on (job, instance) up)
          or amends:counter:value
          unless on (job, instance) (time() - amends:counter:value{counter="amends_node_start_time_seconds"} > 3600
          unless last_over_time(amends:counter:value{counter="amends_node_start_time_seconds"}[1h] offset 1ms))

      - record: amends:api_errors:increase5m
        expr: >-
          sum by (job, method, reason) (
          sum_over_time(amends:counter:gain{counter="amends_api_errors_total"}[5m]))

      - record: amends:saga_started:increase5m
        expr: >-
          sum by (job) (
          sum_over_time(amends:counter:gain{counter="amends_saga_started_total"}[5m]))

      - record: amends:call_attempts:increase5m
        expr: >-
          sum by (job, method, outcome) (
          sum_over_time(amends:counter:gain{counter="amends_call_duration_seconds_count"}[5m]))

      - record: amends:ledger_batches:increase5m
        expr: >-
          sum by (job, le) (
          sum_over_time(amends:counter:gain{counter="amends_ledger_batch_duration_seconds_bucket"}[5m]))

      - record: amends:saga_unproven:increase1h
        expr: >-
          sum by (job, definition) (
          sum_over_time(amends:counter:gain{counter="amends_saga_unproven_total"}[1h]))

      - record: amends:saga_signal_lost:increase1h
        expr: >-
          sum by (job, definition) (
          sum_over_time(amends:counter:gain{counter="amends_saga_signal_lost_total"}[1h]))

      - record: amends:saga_given_up:increase1h
        expr: >-
          sum by (job, definition, reason) (
          sum_over_time(amends:counter:gain{counter="amends_saga_given_up_total"}[1h]))

      - record: amends:saga_ended:increase1h
        expr: >-
          sum by (job, definition, outcome) (
          sum_over_time(amends:counter:gain{counter="amends_saga_ended_total"}[1h]))

      - record: amends:rollbacks:increase1h
        expr: >-
          sum by (job, definition, le) (
          sum_over_time(amends:counter:gain{counter="amends_compensation_duration_seconds_bucket"}[1h]))

      - record: amends:schedule_key_missed:increase1h
        expr: >-
          sum by (job, schedule) (
          sum_over_time(amends:counter:gain{counter="amends_schedule_key_missed_total"}[1h]))

      - record: amends:node_fenced:increase15m
        expr: >-
          sum by (job, instance) (
          sum_over_time(amends:counter:gain{counter="amends_node_fenced_total"}[15m]))

      - record: amends:peer_fenced:increase30m
        expr: >-
          sum by (job) (
          sum_over_time(amends:counter:gain{counter="amends_peer_fenced_total"}[30m]))

      - record: amends:driver_failed:increase15m
        expr: >-
          sum by (job) (
          sum_over_time(amends:counter:gain{counter="amends_driver_failed_total"}[15m]))

      - record: amends:start_errors:increase5m
        expr: >-
          sum by (job, reason) (
          amends:api_errors:increase5m{method=~"amends.v1.SagaService/StartSaga|amends.v1.SagaService/OpenSaga"})

      - record: amends:starts:increase5m
        expr: sum by (job) (amends:start_errors:increase5m or amends:saga_started:increase5m)

      # When the oldest node changes, the ledger's gauges overlap or have a gap. These rules join them into one series,
      # and the alerts use its last value. A gap of 10 minutes has raised AmendsLedgerGaugesMissing or AmendsSilent.
      - record: amends:saga_running:max
        expr: max by (job, state) (amends_saga_running)

      - record: amends:saga_stopped:max
        expr: max by (job) (amends_saga_stopped)

      - record: amends:dead_letter_open:max
        expr: max by (job) (amends_dead_letter_open)

      - record: amends:dead_letter_oldest_age_seconds:max
        expr: max by (job) (amends_dead_letter_oldest_age_seconds)

      - record: amends:saga_compensating_oldest_age_seconds:max
        expr: max by (job) (amends_saga_compensating_oldest_age_seconds)

      - record: amends:saga_stalled_oldest_age_seconds:max
        expr: max by (job) (amends_saga_stalled_oldest_age_seconds)

      - record: amends:hold_oldest_age_seconds:max
        expr: max by (job, scope) (amends_hold_oldest_age_seconds)

      - record: amends:lock_wait_oldest_age_seconds:max
        expr: max by (job, lock) (amends_lock_wait_oldest_age_seconds)

      - record: amends:signal_kept_oldest_age_seconds:max
        expr: max by (job) (amends_signal_kept_oldest_age_seconds)

      - record: amends:schedule_missed:max
        expr: max by (job, schedule) (amends_schedule_missed)

      - record: amends:run_consecutive_failures:max
        expr: max by (job, definition, reason) (amends_run_consecutive_failures)

      - record: amends:due_lag_seconds:max
        expr: max by (job) (amends_due_lag_seconds)

      - alert: AmendsCompensationFailed
        expr: max by (job) (last_over_time(amends:saga_running:max{state="compensation_failed"}[10m])) > 0
        labels:
          severity: page
        annotations:
          summary: "{{ $value }} sagas could not be compensated"
          description: Their effects are partly applied until an operator retries or resolves their dead letters.
          runbook: docs/guides/alerts.md#amendscompensationfailed

      # Lower the severity if your `repair_timeout` lasts until the next working day.
      - alert: AmendsSagaStopped
        expr: last_over_time(amends:saga_stopped:max[10m]) > 0
        labels:
          severity: page
        annotations:
          summary: "{{ $value }} sagas have failed and wait for a retry"
          description: Each keeps its work and its locks, and rolls back when its repair_timeout ends.
          runbook: docs/guides/alerts.md#amendssagastopped

      - alert: AmendsDeadLetterOpen
        expr: last_over_time(amends:dead_letter_open:max[10m]) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $value }} dead letters are open"
          description: A saga needs an operator's decision. Other sagas are affected only if they share its locks.
          runbook: docs/guides/alerts.md#amendsdeadletteropen

      # Half of the participants' key retention (`older_than` of `barrier.purge`), assumed to be 60 days.
      - alert: AmendsDeadLetterOld
        expr: last_over_time(amends:dead_letter_oldest_age_seconds:max[10m]) > 30 * 86400
        labels:
          severity: page
        annotations:
          summary: "a dead letter has been open for {{ $value | humanizeDuration }}"
          description: The participant will soon purge the idempotency key. After that, a retry is unsafe.
          runbook: docs/guides/alerts.md#amendsdeadletterold

      - alert: AmendsCompensatingForLong
        expr: last_over_time(amends:saga_compensating_oldest_age_seconds:max[10m]) > 900
        labels:
          severity: page
        annotations:
          summary: "a saga has been rolling back for {{ $value | humanizeDuration }}"
          description: A participant is not completing compensations, so the saga's effects remain.
          runbook: docs/guides/alerts.md#amendscompensatingforlong

      - alert: AmendsSagaStalled
        expr: last_over_time(amends:saga_stalled_oldest_age_seconds:max[10m]) > 900
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "a saga has been stalled for {{ $value | humanizeDuration }}"
          description: A participant is missing, unreachable, hung or keeps asking for a retry.
          runbook: docs/guides/alerts.md#amendssagastalled

      # With the default `retry=`, the sixth run fails after at most 31 s of backoff, and the tenth parks the saga at
      # least 106 s later. The window is short, because a restarted node reports no 0 for a function that works again.
      - alert: AmendsFunctionFailing
        expr: last_over_time(amends:run_consecutive_failures:max[2m]) >= 6
        for: 30s
        labels:
          severity: page
        annotations:
          summary: "the function {{ $labels.definition }} keeps failing: {{ $labels.reason }}"
          description: Its sagas stand still until its code is fixed. `amends saga list` names the step or exception.
          runbook: docs/guides/alerts.md#amendsfunctionfailing

      # Keep this below your `lock_timeout`. A waiter that times out raises AmendsSagasGivenUp instead.
      - alert: AmendsLockWaitOld
        expr: last_over_time(amends:lock_wait_oldest_age_seconds:max[10m]) > 900
        labels:
          severity: page
        annotations:
          summary: "a saga has waited for the lock {{ $labels.lock }} for {{ $value | humanizeDuration }}"
          description: The saga that has the lock is stuck or slow, or the queue is long.
          runbook: docs/guides/alerts.md#amendslockwaitold

      # Held calls count as not sent, so a hold silences this alert. A poll neither raises nor silences it.
      - alert: AmendsCallsFailing
        expr: >-
          sum by (job, method) (amends:call_attempts:increase5m{outcome=~"not_sent|unknown|wiring_fault"}) > 0
          unless on (job, method) amends:call_attempts:increase5m{outcome!~"not_sent|unknown|wiring_fault|polling|stopped"} > 0
          unless on (job) last_over_time(amends:hold_oldest_age_seconds:max{scope!="schedule"}[10m]) > 0
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "every call of {{ $labels.method }} fails"
          description: Sagas that need this method wait, roll back or skip the step.
          runbook: docs/guides/alerts.md#amendscallsfailing

      - alert: AmendsSagasGivenUp
        expr: amends:saga_given_up:increase1h > 0
        labels:
          severity: ticket
        annotations:
          summary: "sagas of {{ $labels.definition }} were rolled back: {{ $labels.reason }}"
          description: A timeout or a failing call ended sagas that nobody rejected or aborted.
          runbook: docs/guides/alerts.md#amendssagasgivenup

      # Silence the hold alerts for longer maintenance.
      - alert: AmendsEverythingHeld
        expr: max by (job) (last_over_time(amends:hold_oldest_age_seconds:max{scope="everything"}[10m])) > 900
        labels:
          severity: page
        annotations:
          summary: "all calls have been on hold for {{ $value | humanizeDuration }}"
          description: No saga can call a participant until an operator releases the hold.
          runbook: docs/guides/alerts.md#amendseverythingheld

      # A paused schedule delays no saga. AmendsScheduleMissed reports it once it has skipped a tick.
      - alert: AmendsHoldOld
        expr: last_over_time(amends:hold_oldest_age_seconds:max{scope!~"everything|schedule"}[10m]) > 1800
        labels:
          severity: page
        annotations:
          summary: "a {{ $labels.scope }} has been on hold for {{ $value | humanizeDuration }}"
          description: Its sagas wait or time out until an operator releases the hold.
          runbook: docs/guides/alerts.md#amendsholdold

      - alert: AmendsSagaUnproven
        expr: amends:saga_unproven:increase1h > 0
        labels:
          severity: ticket
        annotations:
          summary: "sagas of {{ $labels.definition }} ended on an assumption"
          description: A participant gave no proof of a call's result, so the saga's outcome is assumed.
          runbook: docs/guides/alerts.md#amendssagaunproven

      - alert: AmendsSignalLost
        expr: amends:saga_signal_lost:increase1h > 0
        labels:
          severity: ticket
        annotations:
          summary: "sagas of {{ $labels.definition }} ended without an acknowledged signal"
          description: A sender was told that its signal was accepted, but the saga function never took it.
          runbook: docs/guides/alerts.md#amendssignallost

      - alert: AmendsSignalUnclaimed
        expr: last_over_time(amends:signal_kept_oldest_age_seconds:max[10m]) > 3600
        labels:
          severity: ticket
        annotations:
          summary: "a signal has been kept for {{ $value | humanizeDuration }}"
          description: It was sent to a key and acknowledged, but no saga has stored it. It expires after 30 days or more.
          runbook: docs/guides/alerts.md#amendssignalunclaimed

      - alert: AmendsScheduleMissed
        expr: last_over_time(amends:schedule_missed:max[10m]) > 0 or amends:schedule_key_missed:increase1h > 0
        labels:
          severity: ticket
        annotations:
          summary: "the schedule {{ $labels.schedule }} has missed {{ $value }} of its latest ticks"
          description: A period has no saga, because no worker or node was running, or because of a hold.
          runbook: docs/guides/alerts.md#amendsschedulemissed

      - alert: AmendsStartsFailing
        expr: >-
          sum by (job) (amends:start_errors:increase5m{
          reason=~"ledger_unavailable|jwks_unavailable|coordinator_fault|definition_unreadable|saga_unreadable"})
          / amends:starts:increase5m > 0.01
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "{{ $value | humanizePercentage }} of starts fail"
          description: The coordinator cannot store new sagas. Clients receive errors.
          runbook: docs/guides/alerts.md#amendsstartsfailing

      - alert: AmendsStartsRefused
        expr: >-
          amends:start_errors:increase5m{
          reason!~"ledger_unavailable|jwks_unavailable|coordinator_fault|definition_unreadable|saga_unreadable|stopping"}
          / on (job) group_left () amends:starts:increase5m > 0.1
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $value | humanizePercentage }} of starts are refused: {{ $labels.reason }}"
          description: A client sends invalid requests, lacks credentials or has reached a limit.
          runbook: docs/guides/alerts.md#amendsstartsrefused

      - alert: AmendsRequestsRefused
        expr: >-
          sum by (job, reason) (amends:api_errors:increase5m{
          method=~".*/ExecuteStep|.*/AnnounceStep|.*/ReportStep|.*/CommitSaga|.*/KeepSagaAlive|.*/SignalSaga|.*/EndRun",
          reason=~"unauthenticated|jwks_unavailable|permission_denied|overloaded|invalid_.*|coordinator_fault"}) > 0
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "steps, commits or signals are refused: {{ $labels.reason }}"
          description: Sagas that depend on these requests cannot advance.
          runbook: docs/guides/alerts.md#amendsrequestsrefused

      - alert: AmendsDueLag
        expr: last_over_time(amends:due_lag_seconds:max[10m]) > 30
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "a saga that is due has waited for {{ $value | humanizeDuration }}"
          description: The coordinator is overloaded.
          runbook: docs/guides/alerts.md#amendsduelag

      # Three times AMENDS_SWEEP_INTERVAL_S, which is 1 by default.
      - alert: AmendsSweeperStuck
        expr: max by (job, instance) (amends_sweeper_last_pass_age_seconds) > 3 * 1
        for: 30s
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has not completed a sweep for {{ $value | humanizeDuration }}"
          description: This node is not picking up due sagas or detecting dead nodes.
          runbook: docs/guides/alerts.md#amendssweeperstuck

      - alert: AmendsNodeNotReady
        expr: >-
          max by (job, instance) (amends_node_fenced_total)
          unless on (job, instance) amends_sweeper_last_pass_age_seconds
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} is running but has not joined the ledger"
          description: This node serves no requests and runs no sagas.
          runbook: docs/guides/alerts.md#amendsnodenotready

      # A share suits certificates of any lifetime. Issuers usually renew at a half or two thirds.
      - alert: AmendsCertificateExpiring
        expr: max by (job, instance) (amends_certificate_lifetime_used) > 0.9
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "the certificate of {{ $labels.instance }} is about to expire"
          description: Clients and participants cannot connect once it has expired.
          runbook: docs/guides/alerts.md#amendscertificateexpiring

      # This counter rises with every sweep of an outage, so `increase` is enough.
      - alert: AmendsLedgerUnavailable
        expr: sum by (job, instance) (increase(amends_ledger_unavailable_total[1m])) > 0
        for: 30s
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} can't reach the ledger"
          description: Sagas are paused and starts fail. Both resume when the database is back.
          runbook: docs/guides/alerts.md#amendsledgerunavailable

      - alert: AmendsLedgerSlow
        expr: histogram_quantile(0.99, amends:ledger_batches:increase5m) > 0.25
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "p99 ledger write latency is {{ $value | humanizeDuration }}"
          description: Every saga step waits for two ledger writes.
          runbook: docs/guides/alerts.md#amendsledgerslow

      - alert: AmendsNodeFenced
        expr: amends:node_fenced:increase15m > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} was fenced from the ledger"
          description: The node lost its lease or the ledger lock. Another incarnation takes over its sagas.
          runbook: docs/guides/alerts.md#amendsnodefenced

      # Three fenced nodes, or five restarts of one.
      - alert: AmendsCrashLoop
        expr: >-
          amends:peer_fenced:increase30m >= 3
          or max by (job) (changes(amends_node_start_time_seconds[30m])) >= 5
        labels:
          severity: page
        annotations:
          summary: nodes keep crashing or restarting
          description: Each crash interrupts the node's calls, and its sagas wait until a node adopts them.
          runbook: docs/guides/alerts.md#amendscrashloop

      - alert: AmendsDriverFailed
        expr: amends:driver_failed:increase15m > 0
        labels:
          severity: ticket
        annotations:
          summary: internal error while running a saga
          description: The saga is retried with backoff and gets a dead letter if the error persists.
          runbook: docs/guides/alerts.md#amendsdriverfailed

      - alert: AmendsLedgerGaugesMissing
        expr: max by (job) (amends_sweeper_last_pass_age_seconds) unless on (job) amends_dead_letter_open
        for: 5m
        labels:
          severity: page
        annotations:
          summary: the oldest node does not report the ledger's gauges
          description: Stalled sagas, dead letters and forgotten holds raise no alert.
          runbook: docs/guides/alerts.md#amendsledgergaugesmissing

      # With several ledgers, one that falls silent is reported for a day.
      - alert: AmendsSilent
        expr: >-
          absent(amends_sweeper_last_pass_age_seconds)
          or max by (job) (last_over_time(amends_sweeper_last_pass_age_seconds[1d]))
          unless on (job) amends_sweeper_last_pass_age_seconds and on () amends_sweeper_last_pass_age_seconds
        for: 2m
        labels:
          severity: page
        annotations:
          summary: no coordinator reports metrics
          description: No coordinator is running or being scraped, so no other amends alert can fire.
          runbook: docs/guides/alerts.md#amendssilent
