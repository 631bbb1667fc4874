# Alerts for Prometheus. Each has a runbook of the same name in docs/guides/alerts.md.
#
# One `job` is one ledger: give each its own job name. Every node of a ledger measures the whole ledger, so what stands
# in it (gauges) is taken with `max`, and what nodes did (counters) with `sum`.
#
# severity: `page` wakes somebody, because sagas stand still or money may be in the wrong place; `ticket` can wait until
# morning. Thresholds that depend on your settings say so beside them.
groups:
  - name: amends
    rules:
      - alert: AmendsCompensationFailed
        expr: max by (job) (amends_saga_running{state="compensation_failed"}) > 0
        labels:
          severity: page
        annotations:
          summary: "{{ $value }} sagas could be neither finished nor undone"
          description: >-
            A compensation was refused, or its budget is spent: half of an operation stands, and only a person can go
            on. The alert ends when they are settled.
          runbook: docs/guides/alerts.md#amendscompensationfailed

      - alert: AmendsDeadLetterOpen
        expr: max by (job) (amends_dead_letter_open) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $value }} dead letters are open"
          description: Something in a saga needs a person's decision; everything else goes on.
          runbook: docs/guides/alerts.md#amendsdeadletteropen

      # Half of the time after which participants forget keys: `older_than` of `barrier.purge`, 60 days in the docs.
      - alert: AmendsDeadLetterOld
        expr: max by (job) (amends_dead_letter_oldest_age_seconds) > 30 * 86400
        labels:
          severity: page
        annotations:
          summary: "a dead letter has been open for {{ $value | humanizeDuration }}"
          description: Its participant will soon forget the key, and then a retry can't be answered truthfully any more.
          runbook: docs/guides/alerts.md#amendsdeadletterold

      - alert: AmendsCompensatingForLong
        expr: max by (job) (amends_saga_compensating_oldest_age_seconds) > 900
        labels:
          severity: page
        annotations:
          summary: "a saga has been rolling back for {{ $value | humanizeDuration }}"
          description: What its steps did still stands. A participant doesn't answer its compensations.
          runbook: docs/guides/alerts.md#amendscompensatingforlong

      - alert: AmendsSagaUnproven
        expr: >-
          sum by (job, definition) (increase(amends_saga_unproven_total[1h])) > 0
          or sum by (job, definition) (amends_saga_unproven_total unless amends_saga_unproven_total offset 1h) > 0
        labels:
          severity: ticket
        annotations:
          summary: "sagas of {{ $labels.definition }} ended on an assumption"
          description: A participant gave no proof of what became of a call, and the saga's end takes it to be harmless.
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
          description: The coordinator can't store new sagas. Their clients are told so; nothing of them was begun.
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
          description: A client asks for what can't be started. The coordinator is well.
          runbook: docs/guides/alerts.md#amendsstartsrefused

      - alert: AmendsDueLag
        expr: max by (job) (amends_due_lag_seconds) > 30
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "a saga that is due has waited for {{ $value | humanizeDuration }}"
          description: There is more to do than the nodes, or one of the participants, can take.
          runbook: docs/guides/alerts.md#amendsduelag

      # Three times AMENDS_SWEEP_INTERVAL_S, which is 1 by default.
      - alert: AmendsSweeperStuck
        expr: max by (job, instance) (amends_sweeper_last_pass_age_seconds) > 3 * 1
        for: 30s
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has made no pass for {{ $value | humanizeDuration }}"
          description: On this node nothing that is due is found, and no other node is noticed to be dead.
          runbook: docs/guides/alerts.md#amendssweeperstuck

      - alert: AmendsLedgerUnavailable
        expr: sum by (job, instance) (increase(amends_ledger_unavailable_total[1m])) > 0
        for: 30s
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} can't reach the ledger"
          description: Sagas hold still and starts are refused; all goes on by itself when the database is back.
          runbook: docs/guides/alerts.md#amendsledgerunavailable

      - alert: AmendsLedgerSlow
        expr: >-
          histogram_quantile(0.99,
          sum by (job, le) (rate(amends_ledger_batch_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "one write of the ledger in a hundred takes more than {{ $value | humanizeDuration }}"
          description: Every step of every saga waits for two of these.
          runbook: docs/guides/alerts.md#amendsledgerslow

      - alert: AmendsNodeFenced
        expr: sum by (job, instance) (increase(amends_node_fenced_total[15m])) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} was shut out of the ledger"
          description: It seemed dead to the others, or lost the ledger's lock; its sagas went on elsewhere or anew.
          runbook: docs/guides/alerts.md#amendsnodefenced

      - alert: AmendsDriverFailed
        expr: sum by (job) (increase(amends_driver_failed_total[15m])) > 0
        labels:
          severity: ticket
        annotations:
          summary: the coordinator itself failed while it drove a saga
          description: It is repeated with pauses that grow; a saga on which it goes on failing gets a dead letter.
          runbook: docs/guides/alerts.md#amendsdriverfailed

      # Knows of no job that has never been seen. If you have several ledgers, one such rule for each, with its job.
      - alert: AmendsSilent
        expr: absent(amends_sweeper_last_pass_age_seconds)
        for: 2m
        labels:
          severity: page
        annotations:
          summary: no coordinator tells how it is
          description: Either none runs or none is scraped. No other alert of this file can fire until this one ends.
          runbook: docs/guides/alerts.md#amendssilent
