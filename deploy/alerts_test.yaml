# Unit tests for alerts.yaml. Run: promtool test rules deploy/alerts_test.yaml
#
# Each test has series with one sample every 15 s and the alerts expected at given times. An entry without
# `exp_alerts` expects no alert.
rule_files:
  - alerts.yaml
evaluation_interval: 15s

tests:
  - name: compensation_failed fires, for both nodes once, and ends when the saga is repaired
    interval: 15s
    input_series:
      - series: amends_saga_running{job="shop", instance="n-1", state="compensation_failed"}
        values: 0x3 2x7 0x3
      - series: amends_saga_running{job="shop", instance="n-2", state="compensation_failed"}
        values: 0x3 2x7 0x3
      - series: amends_saga_running{job="shop", instance="n-1", state="compensating"}
        values: 5x15
    alert_rule_test:
      - alertname: AmendsCompensationFailed
        eval_time: 45s
      - alertname: AmendsCompensationFailed
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: page, job: shop}
            exp_annotations:
              summary: 2 sagas could not be compensated
              description: Their effects are partly applied until an operator retries or resolves their dead letters.
              runbook: docs/guides/alerts.md#amendscompensationfailed
      - alertname: AmendsCompensationFailed
        eval_time: 3m

  - name: a stopped saga fires at once, and ends when it is retried
    interval: 15s
    input_series:
      - series: amends_saga_stopped{job="shop", instance="n-1"}
        values: 0 2 0
    alert_rule_test:
      - alertname: AmendsSagaStopped
        eval_time: 0s
      - alertname: AmendsSagaStopped
        eval_time: 15s
        exp_alerts:
          - exp_labels: {severity: page, job: shop}
            exp_annotations:
              summary: 2 sagas have failed and wait for a retry
              description: Each keeps its work and its locks, and rolls back when its repair_timeout ends.
              runbook: docs/guides/alerts.md#amendssagastopped
      - alertname: AmendsSagaStopped
        eval_time: 30s

  - name: an open dead letter fires at once and ends when it is closed; after a month it is urgent
    interval: 15s
    input_series:
      - series: amends_dead_letter_open{job="shop", instance="n-1"}
        values: 0 1x3 0
      - series: amends_dead_letter_oldest_age_seconds{job="shop", instance="n-1"}
        values: 0 1 2592000 2613600 0
    alert_rule_test:
      - alertname: AmendsDeadLetterOpen
        eval_time: 0s
      - alertname: AmendsDeadLetterOpen
        eval_time: 15s
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop}
            exp_annotations:
              summary: 1 dead letters are open
              description: A saga needs an operator's decision. Other sagas are affected only if they share its locks.
              runbook: docs/guides/alerts.md#amendsdeadletteropen
      - alertname: AmendsDeadLetterOld
        eval_time: 30s
      - alertname: AmendsDeadLetterOld
        eval_time: 45s
        exp_alerts:
          - exp_labels: {severity: page, job: shop}
            exp_annotations:
              summary: a dead letter has been open for 30d 6h 0m 0s
              description: The participant will soon purge the idempotency key. After that, a retry is unsafe.
              runbook: docs/guides/alerts.md#amendsdeadletterold
      - alertname: AmendsDeadLetterOpen
        eval_time: 75s

  - name: a signal that no saga has claimed for an hour
    interval: 15s
    input_series:
      - series: amends_signal_kept_oldest_age_seconds{job="shop", instance="n-1"}
        values: 0 3600 3660 0
    alert_rule_test:
      - alertname: AmendsSignalUnclaimed
        eval_time: 15s
      - alertname: AmendsSignalUnclaimed
        eval_time: 30s
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop}
            exp_annotations:
              summary: a signal has been kept for 1h 1m 0s
              description: It was sent to a key and acknowledged, but no saga has stored it. It expires after 30 days or more.
              runbook: docs/guides/alerts.md#amendssignalunclaimed
      - alertname: AmendsSignalUnclaimed
        eval_time: 45s

  - name: a paused schedule misses a tick, which is then backfilled
    interval: 1m
    input_series:
      - series: amends_schedule_missed{job="shop", instance="n-1", schedule="reconcile"}
        values: 0x39 1 0
      - series: amends_hold_oldest_age_seconds{job="shop", instance="n-1", scope="schedule"}
        values: 0+60x41
    alert_rule_test:
      - alertname: AmendsScheduleMissed
        eval_time: 39m
      - alertname: AmendsScheduleMissed
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop, schedule: reconcile}
            exp_annotations:
              summary: the schedule reconcile has missed 1 of its latest ticks
              description: A period has no saga, because no worker or node was running, or because of a hold.
              runbook: docs/guides/alerts.md#amendsschedulemissed
      - alertname: AmendsHoldOld
        eval_time: 40m
      - alertname: AmendsScheduleMissed
        eval_time: 41m

  - name: two keys of a schedule give up a period
    interval: 1m
    input_series:
      - series: amends_schedule_key_missed_total{job="shop", instance="n-1", schedule="digest"}
        values: _x5 2x70
    alert_rule_test:
      - alertname: AmendsScheduleMissed
        eval_time: 4m
      - alertname: AmendsScheduleMissed
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop, schedule: digest}
            exp_annotations:
              summary: the schedule digest has missed 2 of its latest ticks
              description: A period has no saga, because no worker or node was running, or because of a hold.
              runbook: docs/guides/alerts.md#amendsschedulemissed
      - alertname: AmendsScheduleMissed
        eval_time: 70m

  - name: a saga that rolls back for a quarter of an hour
    interval: 1m
    input_series:
      - series: amends_saga_compensating_oldest_age_seconds{job="shop", instance="n-1"}
        values: 0+60x20 0x3
    alert_rule_test:
      - alertname: AmendsCompensatingForLong
        eval_time: 15m
      - alertname: AmendsCompensatingForLong
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: page, job: shop}
            exp_annotations:
              summary: a saga has been rolling back for 16m 0s
              description: A participant is not completing compensations, so the saga's effects remain.
              runbook: docs/guides/alerts.md#amendscompensatingforlong
      - alertname: AmendsCompensatingForLong
        eval_time: 22m

  - name: the first unproven or abandoned saga fires for an hour, and a gap in the scrapes does not repeat it
    interval: 1m
    input_series:
      - series: amends_saga_unproven_total{job="shop", instance="n-1", definition="order"}
        values: _x62 1x5
      - series: amends_saga_unproven_total{job="shop", instance="n-1", definition="gift"}
        values: 7x67
      - series: amends_saga_given_up_total{job="shop", instance="n-2", definition="d", reason="idle_timeout"}
        values: 1x30 stale _x4 1x31
      - series: amends_node_start_time_seconds{job="shop", instance="n-2"}
        values: 0x30 stale _x4 0x31
    alert_rule_test:
      - alertname: AmendsSagaUnproven
        eval_time: 61m
      - alertname: AmendsSagaUnproven
        eval_time: 62m
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop, definition: order}
            exp_annotations:
              summary: sagas of order ended on an assumption
              description: A participant gave no proof of a call's result, so the saga's outcome is assumed.
              runbook: docs/guides/alerts.md#amendssagaunproven
      - alertname: AmendsSagasGivenUp
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop, definition: d, reason: idle_timeout}
            exp_annotations:
              summary: "sagas of d were rolled back: idle_timeout"
              description: A timeout or a failing call ended sagas that nobody rejected or aborted.
              runbook: docs/guides/alerts.md#amendssagasgivenup
      - alertname: AmendsSagasGivenUp
        eval_time: 61m

  - name: the first lost signal fires
    interval: 1m
    input_series:
      - series: amends_saga_signal_lost_total{job="shop", instance="n-1", definition="order"}
        values: 0x9 1x5
    alert_rule_test:
      - alertname: AmendsSignalLost
        eval_time: 9m
      - alertname: AmendsSignalLost
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop, definition: order}
            exp_annotations:
              summary: sagas of order ended without an acknowledged signal
              description: A sender was told that its signal was accepted, but the saga function never took it.
              runbook: docs/guides/alerts.md#amendssignallost

  - name: starts fail because the ledger is unavailable
    interval: 15s
    input_series:
      - series: amends_saga_started_total{job="shop", instance="n-1", definition="order"}
        values: 0+100x60 6000x60
      - series: >-
          amends_api_errors_total{job="shop", instance="n-1", method="amends.v1.SagaService/StartSaga",
          reason="ledger_unavailable"}
        values: 0x60 0+10x60
      - series: >-
          amends_api_errors_total{job="shop", instance="n-1", method="amends.v1.SagaService/StartSaga",
          reason="saga_id_in_use"}
        values: 0+1x120
    alert_rule_test:
      - alertname: AmendsStartsFailing
        eval_time: 15m
      - alertname: AmendsStartsFailing
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: page, job: shop}
            exp_annotations:
              summary: 90.91% of starts fail
              description: The coordinator cannot store new sagas. Clients receive errors.
              runbook: docs/guides/alerts.md#amendsstartsfailing
      - alertname: AmendsStartsRefused
        eval_time: 15m

  - name: every start is refused, so the started counter does not exist
    interval: 15s
    input_series:
      - series: >-
          amends_api_errors_total{job="shop", instance="n-1", method="amends.v1.SagaService/StartSaga",
          reason="definition_not_found"}
        values: 1+1x120
    alert_rule_test:
      - alertname: AmendsStartsRefused
        eval_time: 5m
      - alertname: AmendsStartsRefused
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop, reason: definition_not_found}
            exp_annotations:
              summary: "100% of starts are refused: definition_not_found"
              description: A client sends invalid requests, lacks credentials or has reached a limit.
              runbook: docs/guides/alerts.md#amendsstartsrefused
      - alertname: AmendsStartsFailing
        eval_time: 12m

  - name: due sagas are delayed
    interval: 15s
    input_series:
      - series: amends_due_lag_seconds{job="shop", instance="n-1"}
        values: 0x4 31x8 2x8
    alert_rule_test:
      - alertname: AmendsDueLag
        eval_time: 90s
      - alertname: AmendsDueLag
        eval_time: 150s
        exp_alerts:
          - exp_labels: {severity: page, job: shop}
            exp_annotations:
              summary: a saga that is due has waited for 31s
              description: The coordinator is overloaded.
              runbook: docs/guides/alerts.md#amendsduelag
      - alertname: AmendsDueLag
        eval_time: 4m

  - name: one of two sweepers is stuck
    interval: 15s
    input_series:
      - series: amends_sweeper_last_pass_age_seconds{job="shop", instance="n-1"}
        values: 0.4x12
      - series: amends_sweeper_last_pass_age_seconds{job="shop", instance="n-2"}
        values: 0.4 15+15x10
    alert_rule_test:
      - alertname: AmendsSweeperStuck
        eval_time: 30s
      - alertname: AmendsSweeperStuck
        eval_time: 60s
        exp_alerts:
          - exp_labels: {severity: page, job: shop, instance: n-2}
            exp_annotations:
              summary: n-2 has not completed a sweep for 1m 0s
              description: This node is not picking up due sagas or detecting dead nodes.
              runbook: docs/guides/alerts.md#amendssweeperstuck

  - name: ledger outage and recovery
    interval: 15s
    input_series:
      - series: amends_ledger_unavailable_total{job="shop", instance="n-1"}
        values: 0x4 1+3x8 25x12
    alert_rule_test:
      - alertname: AmendsLedgerUnavailable
        eval_time: 60s
      - alertname: AmendsLedgerUnavailable
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: page, job: shop, instance: n-1}
            exp_annotations:
              summary: n-1 can't reach the ledger
              description: Sagas are paused and starts fail. Both resume when the database is back.
              runbook: docs/guides/alerts.md#amendsledgerunavailable
      - alertname: AmendsLedgerUnavailable
        eval_time: 5m

  - name: 2% of writes take half a second
    interval: 1m
    input_series:
      - series: amends_ledger_batch_duration_seconds_bucket{job="shop", instance="n-1", le="0.25"}
        values: 0+98x30
      - series: amends_ledger_batch_duration_seconds_bucket{job="shop", instance="n-1", le="0.5"}
        values: 0+100x30
      - series: amends_ledger_batch_duration_seconds_bucket{job="shop", instance="n-1", le="+Inf"}
        values: 0+100x30
    alert_rule_test:
      - alertname: AmendsLedgerSlow
        eval_time: 8m
      - alertname: AmendsLedgerSlow
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop}
            exp_annotations:
              summary: p99 ledger write latency is 375ms
              description: Every saga step waits for two ledger writes.
              runbook: docs/guides/alerts.md#amendsledgerslow

  - name: one fenced node, and one driver failure before a new node's first scrape
    interval: 15s
    input_series:
      - series: amends_node_fenced_total{job="shop", instance="n-1"}
        values: 0x4 1x100
      - series: amends_node_fenced_total{job="shop", instance="n-2"}
        values: 0x104
      - series: amends_driver_failed_total{job="shop", instance="n-3"}
        values: _x5 1x100
    alert_rule_test:
      - alertname: AmendsNodeFenced
        eval_time: 1m
      - alertname: AmendsNodeFenced
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop, instance: n-1}
            exp_annotations:
              summary: n-1 was fenced from the ledger
              description: The node lost its lease or the ledger lock. Another incarnation takes over its sagas.
              runbook: docs/guides/alerts.md#amendsnodefenced
      - alertname: AmendsNodeFenced
        eval_time: 20m
      - alertname: AmendsDriverFailed
        eval_time: 1m
      - alertname: AmendsDriverFailed
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop}
            exp_annotations:
              summary: internal error while running a saga
              description: The saga is retried with backoff and gets a dead letter if the error persists.
              runbook: docs/guides/alerts.md#amendsdriverfailed

  - name: no coordinator reports metrics
    interval: 15s
    input_series:
      - series: amends_sweeper_last_pass_age_seconds{job="shop", instance="n-1"}
        values: 0.4x12 stale
    alert_rule_test:
      - alertname: AmendsSilent
        eval_time: 4m
      - alertname: AmendsSilent
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: no coordinator reports metrics
              description: No coordinator is running or being scraped, so no other amends alert can fire.
              runbook: docs/guides/alerts.md#amendssilent

  - name: a stalled saga and forgotten holds
    interval: 1m
    input_series:
      - series: amends_saga_stalled_oldest_age_seconds{job="shop", instance="n-1"}
        values: 0+60x40
      - series: amends_hold_oldest_age_seconds{job="shop", instance="n-1", scope="everything"}
        values: 0+60x40
      - series: amends_hold_oldest_age_seconds{job="shop", instance="n-1", scope="participant"}
        values: 0+60x40
    alert_rule_test:
      - alertname: AmendsSagaStalled
        eval_time: 15m
      - alertname: AmendsSagaStalled
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: page, job: shop}
            exp_annotations:
              summary: "a saga has been stalled for 20m 0s"
              description: A participant is missing, unreachable, hung or keeps asking for a retry.
              runbook: docs/guides/alerts.md#amendssagastalled
      - alertname: AmendsEverythingHeld
        eval_time: 15m
      - alertname: AmendsEverythingHeld
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: page, job: shop}
            exp_annotations:
              summary: "all calls have been on hold for 16m 0s"
              description: No saga can call a participant until an operator releases the hold.
              runbook: docs/guides/alerts.md#amendseverythingheld
      - alertname: AmendsHoldOld
        eval_time: 30m
      - alertname: AmendsHoldOld
        eval_time: 31m
        exp_alerts:
          - exp_labels: {severity: page, job: shop, scope: participant}
            exp_annotations:
              summary: "a participant has been on hold for 31m 0s"
              description: Its sagas wait or time out until an operator releases the hold.
              runbook: docs/guides/alerts.md#amendsholdold

  - name: a long wait for a lock pages until it ends
    interval: 1m
    input_series:
      - series: amends_lock_wait_oldest_age_seconds{job="shop", instance="n-1", lock="account"}
        values: 0+60x20 0x10
      - series: amends_lock_wait_oldest_age_seconds{job="shop", instance="n-1", lock="room"}
        values: 5x30
    alert_rule_test:
      - alertname: AmendsLockWaitOld
        eval_time: 15m
      - alertname: AmendsLockWaitOld
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: page, job: shop, lock: account}
            exp_annotations:
              summary: "a saga has waited for the lock account for 16m 0s"
              description: The saga that has the lock is stuck or slow, or the queue is long.
              runbook: docs/guides/alerts.md#amendslockwaitold
      - alertname: AmendsLockWaitOld
        eval_time: 21m

  - name: only a method without any answer and without a hold fails
    interval: 1m
    input_series:
      - series: amends_call_duration_seconds_count{job="shop", instance="n-1", method="a", outcome="not_sent"}
        values: 1+1x20
      - series: amends_call_duration_seconds_count{job="shop", instance="n-1", method="a", outcome="polling"}
        values: 1+1x20
      - series: amends_call_duration_seconds_count{job="shop", instance="n-1", method="c", outcome="polling"}
        values: 1+1x20
      - series: amends_call_duration_seconds_count{job="shop", instance="n-1", method="b", outcome="unknown"}
        values: 1+1x20
      - series: amends_call_duration_seconds_count{job="shop", instance="n-1", method="b", outcome="rejected"}
        values: 1+1x20
      - series: amends_call_duration_seconds_count{job="held", instance="n-1", method="a", outcome="not_sent"}
        values: 1+1x20
      - series: amends_hold_oldest_age_seconds{job="shop", instance="n-1", scope="schedule"}
        values: 1+60x20
      - series: amends_hold_oldest_age_seconds{job="held", instance="n-1", scope="participant"}
        values: 1+60x20
    alert_rule_test:
      - alertname: AmendsCallsFailing
        eval_time: 9m
      - alertname: AmendsCallsFailing
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: page, job: shop, method: a}
            exp_annotations:
              summary: "every call of a fails"
              description: Sagas that need this method wait, roll back or skip the step.
              runbook: docs/guides/alerts.md#amendscallsfailing

  - name: steps are refused
    interval: 1m
    input_series:
      - series: amends_api_errors_total{job="shop", instance="n-1", method="s/ExecuteStep", reason="permission_denied"}
        values: 1+1x20
    alert_rule_test:
      - alertname: AmendsRequestsRefused
        eval_time: 14m
      - alertname: AmendsRequestsRefused
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop, reason: permission_denied}
            exp_annotations:
              summary: "steps, commits or signals are refused: permission_denied"
              description: Sagas that depend on these requests cannot advance.
              runbook: docs/guides/alerts.md#amendsrequestsrefused

  - name: a node that never joins, and an old certificate
    interval: 1m
    input_series:
      - series: amends_node_fenced_total{job="shop", instance="n-1"}
        values: 0x10
      - series: amends_certificate_lifetime_used{job="shop", instance="n-1"}
        values: 0.95x10
    alert_rule_test:
      - alertname: AmendsNodeNotReady
        eval_time: 4m
      - alertname: AmendsNodeNotReady
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: page, job: shop, instance: n-1}
            exp_annotations:
              summary: "n-1 is running but has not joined the ledger"
              description: This node serves no requests and runs no sagas.
              runbook: docs/guides/alerts.md#amendsnodenotready
      - alertname: AmendsCertificateExpiring
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop, instance: n-1}
            exp_annotations:
              summary: "the certificate of n-1 is about to expire"
              description: Clients and participants cannot connect once it has expired.
              runbook: docs/guides/alerts.md#amendscertificateexpiring

  - name: one of two ledgers falls silent
    interval: 1m
    input_series:
      - series: amends_sweeper_last_pass_age_seconds{job="shop", instance="n-1"}
        values: 0.4x2 stale
      - series: amends_sweeper_last_pass_age_seconds{job="bank", instance="n-1"}
        values: 0.4x10
    alert_rule_test:
      - alertname: AmendsSilent
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: page, job: shop}
            exp_annotations:
              summary: "no coordinator reports metrics"
              description: No coordinator is running or being scraped, so no other amends alert can fire.
              runbook: docs/guides/alerts.md#amendssilent

  - name: only the younger node is scraped
    interval: 1m
    input_series:
      - series: amends_sweeper_last_pass_age_seconds{job="shop", instance="n-2"}
        values: 0.4x20
      - series: amends_dead_letter_open{job="shop", instance="n-1"}
        values: 0x10 stale
    alert_rule_test:
      - alertname: AmendsLedgerGaugesMissing
        eval_time: 14m
      - alertname: AmendsLedgerGaugesMissing
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: page, job: shop}
            exp_annotations:
              summary: the oldest node does not report the ledger's gauges
              description: Stalled sagas, dead letters and forgotten holds raise no alert.
              runbook: docs/guides/alerts.md#amendsledgergaugesmissing

  - name: pages stay open while the oldest node restarts, and end with the next node's first good value
    interval: 15s
    input_series:
      - series: amends_saga_running{job="shop", instance="n-1", state="compensation_failed"}
        values: 2x8 stale
      - series: amends_saga_running{job="shop", instance="n-2", state="compensation_failed"}
        values: _x14 2 0 stale
      - series: amends_due_lag_seconds{job="shop", instance="n-1"}
        values: 31x8 stale
      - series: amends_due_lag_seconds{job="shop", instance="n-2"}
        values: _x14 31 0 stale
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing", alertname!="AmendsSilent"}[20m])
        eval_time: 15m
        exp_samples:
          - labels: '{alertname="AmendsCompensationFailed", alertstate="firing", job="shop", severity="page"}'
            value: 15
          - labels: '{alertname="AmendsDueLag", alertstate="firing", job="shop", severity="page"}'
            value: 11

  - name: a crash loop pages with or without a survivor, but two crashes and a rolling restart do not
    interval: 1m
    input_series:
      - series: amends_peer_fenced_total{job="shop", instance="n-1"}
        values: 0x30 1x4 2x40
      - series: amends_peer_fenced_total{job="shop", instance="n-2"}
        values: 0x44 1x30
      - series: amends_node_start_time_seconds{job="shop", instance="n-1"}
        values: 1x10 stale 2x60
      - series: amends_node_start_time_seconds{job="shop", instance="n-2"}
        values: 1x12 stale 2x60
      - series: amends_node_start_time_seconds{job="alone", instance="n-1"}
        values: 1x37 stale 2 stale 3 stale 4 5 stale 6x30
    alert_rule_test:
      - alertname: AmendsCrashLoop
        eval_time: 44m
      - alertname: AmendsCrashLoop
        eval_time: 47m
        exp_alerts:
          - exp_labels: {severity: page, job: shop}
            exp_annotations:
              summary: nodes keep crashing or restarting
              description: Each crash interrupts the node's calls, and its sagas wait until a node adopts them.
              runbook: docs/guides/alerts.md#amendscrashloop
          - exp_labels: {severity: page, job: alone}
            exp_annotations:
              summary: nodes keep crashing or restarting
              description: Each crash interrupts the node's calls, and its sagas wait until a node adopts them.
              runbook: docs/guides/alerts.md#amendscrashloop

  - name: a bad edit pages before its sagas park, but a rolling deployment and a killed worker do not
    interval: 15s
    input_series:
      - series: amends_run_consecutive_failures{job="shop", instance="n-1", definition="rent", reason="history_mismatch"}
        values: 0 0 0 5 6 7 8 8 9 9 10 10 0x8
      - series: amends_run_consecutive_failures{job="shop", instance="n-1", definition="book", reason="history_mismatch"}
        values: 1 3 4 5 6 3 2 4 5 3 0x10
      - series: amends_run_consecutive_failures{job="shop", instance="n-1", definition="book", reason="function_silent"}
        values: 2x10 0x10
    alert_rule_test:
      - alertname: AmendsFunctionFailing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: page, job: shop, definition: rent, reason: history_mismatch}
            exp_annotations:
              summary: "the function rent keeps failing: history_mismatch"
              description: Its sagas stand still until its code is fixed. `amends saga list` names the step or exception.
              runbook: docs/guides/alerts.md#amendsfunctionfailing
      - alertname: AmendsFunctionFailing
        eval_time: 3m
