# Example Prometheus alerts. Adjust the thresholds to your service level objectives.
# docs/operations/monitoring.md explains how to respond to each alert.
groups:
  - name: dynamomini
    rules:
      - alert: NodeNotReady
        expr: up{job="dynamomini"} == 0 or dynamomini_ready == 0
        for: 1m
      - alert: SomethingIsWrong
        expr: max by (finding) (dynamomini_findings{finding!="redis_limitation", finding!="backup_overdue"}) > 0
        for: 5m
        annotations:
          summary: "{{ $labels.finding }}: `dynamomini doctor` shows the affected nodes and the remedy"
      # The cluster is healthy, and the application may be too. Route this alert to a ticket queue, not to a pager.
      - alert: RedisClientsHitLimitation
        expr: max(dynamomini_findings{finding="redis_limitation"}) > 0
        for: 5m
        labels:
          severity: info
        annotations:
          summary: "Redis clients tried an unsupported feature: `dynamomini doctor` shows the clients and the remedy"
      - alert: BackupOverdue
        expr: max(dynamomini_findings{finding="backup_overdue"}) > 0
        for: 5m
        annotations:
          summary: "The last successful backup is older than its schedule allows: read the log of the backup job"
      - alert: QuorumsNotMet
        expr: rate(dynamomini_requests_total{outcome="quorum_not_met"}[5m]) > 0
        for: 1m
      - alert: RateLimited
        expr: rate(dynamomini_rate_limited_total[5m]) > 0
        for: 15m
      - alert: SlowPuts
        expr: histogram_quantile(0.99, sum by (le, instance) (rate(dynamomini_request_duration_seconds_bucket{kind="put"}[5m]))) > 0.25
        for: 10m
      - alert: HintsPileUp
        expr: dynamomini_hints > 100000
      - alert: RecordsDamaged
        expr: increase(dynamomini_records_damaged_total[1h]) > 0
      # Fires two weeks before a certificate expires. For a short-lived certificate, it fires in the last quarter of
      # the validity period, by which time automatic renewal is overdue.
      - alert: CertificateExpires
        expr: dynamomini_certificate_renewal_timestamp_seconds < time()
