# Prometheus alert rules for the metrics of `lunfs metrics`, scraped as the job `lunfs`.
# Every host reports the problems of its whole volume: group notifications by `mountpoint` and `code`.
groups:
  - name: lunfs
    rules:
      - alert: LunfsMetricsDown
        expr: up{job="lunfs"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The mounts of {{ $labels.instance }} are not monitored"
          description: "Check the machine, and lunfs-metrics.service on it."

      # These two cover every problem of `lunfs status`. Its label `code` tells them apart.
      - alert: LunfsCritical
        expr: lunfs_problem{level="critical"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.mountpoint }} on {{ $labels.instance }} has the problem {{ $labels.code }}"
          description: "`lunfs status` there says what is wrong, and what to do."

      - alert: LunfsWarning
        expr: lunfs_problem{level!="critical"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.mountpoint }} on {{ $labels.instance }} has the problem {{ $labels.code }}"
          description: "`lunfs status` there says what is wrong, and what to do."

      # The others need the past, which `lunfs status` does not know.
      - alert: LunfsStorageStalled
        expr: increase(lunfs_lease_resumes_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.volume }} stalled on {{ $labels.instance }} for longer than its lease"
          description: "I/O has resumed. A longer stall would have ended the mount: check the storage and its paths."

      - alert: LunfsSpaceRunningOut
        expr: predict_linear(lunfs_available_bytes[6h], 86400) < 0 and lunfs_available_bytes / lunfs_size_bytes < 0.40
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.volume }} will be full within a day"
          description: "That is the trend of the last six hours. `lunfs disk list {{ $labels.mountpoint }}` shows the space of each disk."

      # The second part finds takeovers before the first scrape of a mount, as after a reboot.
      - alert: LunfsTakeover
        expr: >
          increase(lunfs_takeovers_total[15m]) > 0
          or (lunfs_takeovers_total > 0 and time() - lunfs_mount_start_time_seconds < 900)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has taken over a dead host of {{ $labels.volume }}"
          description: "Synced data is safe. The event `recovered` in its log names the host, whose virtual machines can be started elsewhere."

      - alert: LunfsIoErrors
        expr: sum without (op) (increase(lunfs_io_errors_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Requests of {{ $labels.instance }} to {{ $labels.volume }} have failed"
          description: "Read the logs of the mount and of the kernel."

      - alert: LunfsStorageSlow
        expr: histogram_quantile(0.99, rate(lunfs_io_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.volume }} is slow on {{ $labels.instance }}"
          description: "1 % of the {{ $labels.op }} requests take over {{ $value | humanizeDuration }}. Check the load of the storage."

      - alert: LunfsWorkloadDown
        expr: max without (instance, mountpoint) (lunfs_ha_workload_info{state=~"starting|unknown"}) > 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.workload }} on {{ $labels.volume }} is still {{ $labels.state }}"
          description: "`lunfs ha status` says why, and what to do."
