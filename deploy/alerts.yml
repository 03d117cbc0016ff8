# Alerts for Prometheus to begin with. Set the thresholds to what you promise your users.
# docs/monitoring.md says what to do about each.
groups:
  - name: dynamomini
    rules:
      - alert: NodeNotReady
        expr: up{job="dynamomini"} == 0 or dynamomini_ready == 0
        for: 1m
      - alert: SomethingIsWrong
        expr: max by (finding) (dynamomini_findings) > 0
        for: 5m
        annotations:
          summary: "{{ $labels.finding }}: `dynamomini doctor` says where, and what to do"
      - alert: QuorumsNotMet
        expr: rate(dynamomini_requests_total{outcome="quorum_not_met"}[5m]) > 0
        for: 1m
      - alert: SlowPuts
        expr: histogram_quantile(0.99, sum by (le, instance) (rate(dynamomini_request_duration_seconds_bucket{kind="put"}[5m]))) > 0.25
        for: 10m
      - alert: HintsPileUp
        expr: dynamomini_hints > 100000
      - alert: RecordsDamaged
        expr: increase(dynamomini_records_damaged_total[1h]) + increase(dynamomini_storage_rebuilds_total[1h]) > 0
      # Two weeks before the end, or in the last quarter of a short life: when what renews it by itself has failed to.
      - alert: CertificateExpires
        expr: dynamomini_certificate_renewal_timestamp_seconds < time()
