# Alerts for a gossipcache cluster. The runbooks are in docs/how-to/respond-to-alerts.md.
groups:
  - name: gossipcache
    rules:
      - alert: GossipcacheNodeDown
        expr: up{job="gossipcache"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down"
          runbook: docs/how-to/respond-to-alerts.md#gossipcachenodedown

      - alert: GossipcacheClusterSplit
        expr: |
          max by (job) (gossipcache_members{state="alive"})
            - min by (job) (gossipcache_members{state="alive"}) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "some nodes see {{ $value }} fewer members than others"
          runbook: docs/how-to/respond-to-alerts.md#gossipcacheclustersplit

      - alert: GossipcacheRecordsDegraded
        expr: max by (job) (gossipcache_records_degraded) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Some records have no quorum, because too many schedulers are offline
          runbook: docs/how-to/respond-to-alerts.md#gossipcacherecordsdegraded

      - alert: GossipcacheWriteConflict
        expr: increase(gossipcache_write_conflicts_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} kept a write under a conflict tag, because another one won"
          runbook: docs/how-to/respond-to-alerts.md#gossipcachewriteconflict

      - alert: GossipcacheTooFewSchedulers
        # A node that is down has no node_info, and count() of nothing is not 0.
        expr: |
          (
            count by (job) (gossipcache_node_info{roles=~".*scheduler.*"})
              or 0 * count by (job) (up{job="gossipcache"})
          ) < 3
            and count by (job) (up{job="gossipcache"}) >= 3
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Only {{ $value }} schedulers are running"
          runbook: docs/how-to/respond-to-alerts.md#gossipcachetoofewschedulers

      - alert: GossipcacheCopiesMissing
        expr: sum by (job) (gossipcache_entries_under_replicated) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} files have too few copies"
          runbook: docs/how-to/respond-to-alerts.md#gossipcachecopiesmissing

      - alert: GossipcacheFilesWithoutCopy
        expr: sum by (job) (gossipcache_entries_without_copy) > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} files have no copy on an online machine"
          runbook: docs/how-to/respond-to-alerts.md#gossipcachefileswithoutcopy

      - alert: GossipcacheNoSpace
        expr: increase(gossipcache_command_failures_total{cause="no_space"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} ran out of space for an import or export"
          runbook: docs/how-to/respond-to-alerts.md#gossipcachenospace

      - alert: GossipcacheDiskFull
        expr: gossipcache_disk_free_bytes < 1e9
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B free on the disk of its store"
          runbook: docs/how-to/respond-to-alerts.md#gossipcachediskfull

      - alert: GossipcacheContentUnavailable
        expr: increase(gossipcache_command_failures_total{cause="unavailable"}[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot download a file because no copy is available"
          runbook: docs/how-to/respond-to-alerts.md#gossipcachecontentunavailable

      - alert: GossipcacheDiskDamaged
        expr: increase(gossipcache_pieces_corrupt_total[1d]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} found corrupt pieces on its disk"
          runbook: docs/how-to/respond-to-alerts.md#gossipcachediskdamaged

      - alert: GossipcacheRecordsNotStored
        expr: increase(gossipcache_record_journal_failures_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write records to disk"
          runbook: docs/how-to/respond-to-alerts.md#gossipcacherecordsnotstored

      - alert: GossipcacheSlowNode
        expr: |
          histogram_quantile(0.99,
            sum by (instance, le) (rate(gossipcache_event_loop_lag_seconds_bucket[10m]))
          ) > 0.3
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has an event loop lag of {{ $value | humanizeDuration }}"
          runbook: docs/how-to/respond-to-alerts.md#gossipcacheslownode

      - alert: GossipcacheRestarts
        expr: changes(process_start_time_seconds{job="gossipcache"}[1h]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has started {{ $value }} times within an hour"
          runbook: docs/how-to/respond-to-alerts.md#gossipcacherestarts

      - alert: GossipcacheBug
        expr: increase(gossipcache_background_errors_total{cause="internal"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} hit an internal error"
          runbook: docs/how-to/respond-to-alerts.md#gossipcachebug
