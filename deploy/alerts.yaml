# Alerts for Prometheus. Each has a runbook of the same name in docs/guides/alerts.md.
#
# Use one `job` per ledger. Every node reports gauges for the whole ledger, so gauges are aggregated with `max`
# and counters with `sum`.
#
# Severity `page` means that sagas are blocked or money may be misplaced. `ticket` can wait until morning.
# A comment marks each threshold that depends on your settings.
groups:
  - name: amends
    rules:
      - alert: AmendsCompensationFailed
        expr: max by (job) (amends_saga_running{state="compensation_failed"}) > 0
        labels:
          severity: page
        annotations:
          summary: "{{ $value }} sagas could not be compensated"
          description: Their effects are partly applied until an operator retries or resolves their dead letters.
          runbook: docs/guides/alerts.md#amendscompensationfailed

      - alert: AmendsDeadLetterOpen
        expr: max by (job) (amends_dead_letter_open) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $value }} dead letters are open"
          description: A saga needs an operator's decision. Other sagas are not affected.
          runbook: docs/guides/alerts.md#amendsdeadletteropen

      # Half of the participants' key retention (`older_than` of `barrier.purge`), assumed to be 60 days.
      - alert: AmendsDeadLetterOld
        expr: max by (job) (amends_dead_letter_oldest_age_seconds) > 30 * 86400
        labels:
          severity: page
        annotations:
          summary: "a dead letter has been open for {{ $value | humanizeDuration }}"
          description: The participant will soon purge the idempotency key. After that, a retry is unsafe.
          runbook: docs/guides/alerts.md#amendsdeadletterold

      - alert: AmendsCompensatingForLong
        expr: max by (job) (amends_saga_compensating_oldest_age_seconds) > 900
        labels:
          severity: page
        annotations:
          summary: "a saga has been rolling back for {{ $value | humanizeDuration }}"
          description: A participant is not completing compensations, so the saga's effects remain.
          runbook: docs/guides/alerts.md#amendscompensatingforlong

      - alert: AmendsSagaUnproven
        expr: >-
          sum by (job, definition) (increase(amends_saga_unproven_total[1h])) > 0
          or sum by (job, definition) (amends_saga_unproven_total unless amends_saga_unproven_total offset 1h) > 0
        labels:
          severity: ticket
        annotations:
          summary: "sagas of {{ $labels.definition }} ended on an assumption"
          description: A participant gave no proof of a call's result, so the saga's outcome is assumed.
          runbook: docs/guides/alerts.md#amendssagaunproven

      - alert: AmendsStartsFailing
        expr: >-
          sum by (job) (rate(amends_api_errors_total{method="amends.v1.SagaService/StartSaga",
          reason=~"ledger_unavailable|coordinator_fault|definition_unreadable|saga_unreadable"}[5m]))
          / (
          sum by (job) (rate(amends_api_errors_total{method="amends.v1.SagaService/StartSaga"}[5m]))
          + (sum by (job) (rate(amends_saga_started_total[5m]))
          or 0 * sum by (job) (rate(amends_api_errors_total{method="amends.v1.SagaService/StartSaga"}[5m])))
          ) > 0.01
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "{{ $value | humanizePercentage }} of starts fail"
          description: The coordinator cannot store new sagas. Clients receive errors.
          runbook: docs/guides/alerts.md#amendsstartsfailing

      - alert: AmendsStartsRefused
        expr: >-
          sum by (job, reason) (rate(amends_api_errors_total{method="amends.v1.SagaService/StartSaga",
          reason!~"ledger_unavailable|coordinator_fault|definition_unreadable|saga_unreadable|stopping"}[10m]))
          / on (job) group_left () (
          sum by (job) (rate(amends_api_errors_total{method="amends.v1.SagaService/StartSaga"}[10m]))
          + (sum by (job) (rate(amends_saga_started_total[10m]))
          or 0 * sum by (job) (rate(amends_api_errors_total{method="amends.v1.SagaService/StartSaga"}[10m])))
          ) > 0.1
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $value | humanizePercentage }} of starts are refused: {{ $labels.reason }}"
          description: A client is sending invalid start requests. The coordinator is healthy.
          runbook: docs/guides/alerts.md#amendsstartsrefused

      - alert: AmendsDueLag
        expr: max by (job) (amends_due_lag_seconds) > 30
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "a saga that is due has waited for {{ $value | humanizeDuration }}"
          description: The coordinator or a participant is overloaded.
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
        expr: >-
          histogram_quantile(0.99,
          sum by (job, le) (rate(amends_ledger_batch_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "p99 ledger write latency is {{ $value | humanizeDuration }}"
          description: Every saga step waits for two ledger writes.
          runbook: docs/guides/alerts.md#amendsledgerslow

      - alert: AmendsNodeFenced
        expr: sum by (job, instance) (increase(amends_node_fenced_total[15m])) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} was fenced from the ledger"
          description: The node lost its lease or the ledger lock. Another incarnation takes over its sagas.
          runbook: docs/guides/alerts.md#amendsnodefenced

      - alert: AmendsDriverFailed
        expr: sum by (job) (increase(amends_driver_failed_total[15m])) > 0
        labels:
          severity: ticket
        annotations:
          summary: internal error while running a saga
          description: The saga is retried with backoff and gets a dead letter if the error persists.
          runbook: docs/guides/alerts.md#amendsdriverfailed

      # This cannot detect one missing job among several. With several ledgers, add a rule per job.
      - alert: AmendsSilent
        expr: absent(amends_sweeper_last_pass_age_seconds)
        for: 2m
        labels:
          severity: page
        annotations:
          summary: no coordinator reports metrics
          description: No coordinator is running or being scraped, so no other amends alert can fire.
          runbook: docs/guides/alerts.md#amendssilent
