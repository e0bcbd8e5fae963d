# Prometheus alerting rules for the SQL outbox; see docs/outbox.md.
# Load them only if you use the outbox: the first one fires while no relay is scraped.
groups:
  - name: chronosdb-outbox
    rules:
      # With several outboxes, repeat this rule for each: absent(chronos_outbox_up{job="shop"})
      - alert: ChronosDBOutboxNoRelay
        expr: absent(chronos_outbox_up)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "No outbox relay is scraped. Start `chronos outbox run` or `chronos_worker`, with --http."
      - alert: ChronosDBOutboxUnreachable
        expr: chronos_outbox_up == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "A relay cannot read its SQL table. See the relay's log."
      - alert: ChronosDBOutboxStalled
        expr: max without (instance, pod) (chronos_outbox_oldest_seconds) > 60
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "An outbox row has waited for over a minute. See the relay's log."
      - alert: ChronosDBOutboxParked
        expr: max without (instance, pod) (chronos_outbox_parked) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "ChronosDB has refused outbox rows. `chronos outbox status` gives the reasons."
