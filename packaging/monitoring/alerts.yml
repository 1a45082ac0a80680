# Prometheus alert rules for the metrics of `lunfs metrics`, scraped as the job `lunfs`.
# Every host reports the space and the hosts of its volume: group notifications by `volume`.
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

      # These two cover every problem of `lunfs status`. The others add details, or see it sooner.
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

      - alert: LunfsMountDown
        expr: lunfs_mount_state{state=~"dead|hung|unmounted"} == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.mountpoint }} on {{ $labels.instance }} is {{ $labels.state }}"
          description: "Its virtual machines wait or fail. `lunfs status` says whether synced data is safe, and whether it mounts again by itself."

      - alert: LunfsMountUnreadable
        expr: lunfs_mount_state{state=~"denied|unknown"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.mountpoint }} on {{ $labels.instance }} cannot be monitored: {{ $labels.state }}"
          description: "`lunfs info`, run as the user of `lunfs metrics`, shows why. A mount of an older version admits only root."

      - alert: LunfsLeaseExpired
        expr: lunfs_lease_expired == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write its heartbeat to {{ $labels.volume }}"
          description: "All its I/O waits, and other hosts will take it over. Check the storage and its paths."

      - alert: LunfsLockingUnsound
        expr: lunfs_locking_unsound == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.volume }} locks by compare-and-write on LIO or SCST"
          description: "Two hosts can get one lock, or the array can hang. Unmount everywhere and run lunfs tune --locking intents."

      - alert: LunfsReservationLost
        expr: lunfs_reservation_lost == 1
        labels: {severity: warning}
        annotations:
          summary: "The array of {{ $labels.volume }} has lost its reservation in the last hour"
          description: "If a fenced machine was still running, power it off and run lunfs check."

      - alert: LunfsSeparateReservations
        expr: lunfs_separate_reservations == 1
        labels: {severity: critical}
        annotations:
          summary: "The machines of {{ $labels.volume }} cannot fence each other"
          description: "A path or a host has a reservation of its own. Unmount on all machines but one, and run lunfs status."

      - alert: LunfsDamaged
        expr: lunfs_damaged_blocks > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.volume }} has damaged metadata"
          description: "Run lunfs status as root on {{ $labels.instance }}: it names the files and says what to do."

      - alert: LunfsScrubFoundDamage
        expr: lunfs_scrub_findings > 0
        labels: {severity: critical}
        annotations:
          summary: "A scrub has found damage on {{ $labels.volume }}"
          description: "Run lunfs status as root on {{ $labels.instance }}: it names the ranges and says what to do."

      - alert: LunfsRepairLostData
        expr: lunfs_repair_lost_data == 1
        labels: {severity: warning}
        annotations:
          summary: "A repair of {{ $labels.volume }} has lost data"
          description: "Mend or restore what its report names, then run lunfs scrub --accept."

      - alert: LunfsPoolFull
        expr: lunfs_pool_full == 1
        labels: {severity: critical}
        annotations:
          summary: "The array's thin pool below {{ $labels.volume }} is full"
          description: "Virtual machines on {{ $labels.instance }} that need space wait, and nothing is lost. Extend the pool on the array."

      - alert: LunfsStorageStalled
        expr: increase(lunfs_lease_resumes_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.volume }} stalled on {{ $labels.instance }} for longer than its lease"
          description: "I/O has resumed. A longer stall would have ended the mount: check the storage and its paths."

      - alert: LunfsSpaceLow
        expr: lunfs_available_bytes / lunfs_size_bytes < 0.10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.volume }} has {{ $value | humanizePercentage }} available"
          description: "Delete disks or snapshots; `lunfs disk list {{ $labels.mountpoint }}` shows their space."

      - alert: LunfsSpaceCritical
        expr: lunfs_available_bytes / lunfs_size_bytes < 0.03
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.volume }} is almost full: {{ $value | humanizePercentage }} available"
          description: "On a full volume, virtual machines wait or pause. Delete disks or snapshots now."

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

      - alert: LunfsTakeoverStuck
        expr: sum without (state) (lunfs_hosts{state=~"dead|claimed"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A dead host of {{ $labels.volume }} is not recovered"
          description: "Its files are unavailable. Look for `claim_handed_back`, `claim_kept` and `fence_failed` in the logs."

      # After an outage, a silent host gets 75 s, and then the wait for its late writes may follow.
      - alert: LunfsHostSilent
        expr: lunfs_heartbeat_age_seconds > 90 unless ignoring(peer, slot) lunfs_late_writes_seconds > 0
        labels: {severity: critical}
        annotations:
          summary: "Host {{ $labels.peer }} of {{ $labels.volume }} sends no heartbeats, and is not taken over"
          description: "Its files are unavailable. Look for `fence_refused` and `fence_failed` in the log of {{ $labels.instance }}."

      - alert: LunfsSlotDamaged
        expr: lunfs_hosts{state="corrupt"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A heartbeat slot of {{ $labels.volume }} is damaged"
          description: "Its host cannot be taken over. Unmount everywhere and run `lunfs check --repair`."

      - alert: LunfsPathLost
        expr: lunfs_path_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has lost path {{ $labels.device }} to {{ $labels.volume }}"
          description: "Check its cable, switch and target port; `multipath -ll` shows the remaining paths."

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

      - alert: LunfsLockWaitLong
        expr: lunfs_lock_wait_longest_seconds > 30
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has waited {{ $value | humanizeDuration }} for a lock of {{ $labels.volume }}"
          description: "`lunfs ui` names the host that holds it; look for `release` and `write_back` in that host's log."

      - alert: LunfsHookFailing
        expr: max without (mountpoint, volume) (lunfs_hook_events_pending) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A hook on {{ $labels.instance }} keeps failing"
          description: "Its events are kept and retried. `lunfs hooks` shows why."

      - alert: LunfsWorkloadDown
        expr: max without (instance, mountpoint) (lunfs_ha_workload_info{state=~"failed|unplaced|starting|unknown"}) > 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.workload }} on {{ $labels.volume }} is {{ $labels.state }}"
          description: "`lunfs ha status` says why, and what to do."

      - alert: LunfsWorkloadStalled
        expr: max without (instance, mountpoint) (lunfs_ha_workload_down{cause=~"busy|io_error|crashed|dead_disk|disk_waits|unrecorded|no_volume"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.workload }} on {{ $labels.volume }} makes no progress: {{ $labels.cause }}"
          description: "`lunfs ha status` says why, and what to do."

      - alert: LunfsHaProblem
        expr: max without (instance, mountpoint) (lunfs_ha_problems{code!~"ha_no_reserve|ha_no_agent"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The workloads of {{ $labels.volume }} have the problem {{ $labels.code }}"
          description: "`lunfs ha status` says why, and what to do."

      - alert: LunfsHaAgentDown
        expr: lunfs_ha_agent_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} restarts no workloads of {{ $labels.volume }}"
          description: "Run `systemctl start lunfs-ha` there."

      - alert: LunfsHaReserveLacking
        expr: max without (instance, mountpoint) (lunfs_ha_reserve_lacking) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The loss of one machine of {{ $labels.volume }} could not be absorbed"
          description: "`lunfs ha status` names it. Add memory or a machine, or stop workloads."

      - alert: LunfsBackupOverdue
        expr: time() - lunfs_backup_last_good_time_seconds > lunfs_backup_age_limit_seconds or lunfs_backup_failed == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.backup }} has no recent backup"
          description: "`lunfs status` on {{ $labels.instance }} says why."

      - alert: LunfsArchiveInDanger
        expr: lunfs_backup_findings{code=~"archive_unreadable|pin_lost"} > 0
        labels: {severity: critical}
        annotations:
          summary: "A disk needs a backup that cannot be read, or is not pinned"
          description: "Let nothing prune. `lunfs status` on {{ $labels.instance }} says why."

      - alert: LunfsGuestHeld
        expr: lunfs_backup_findings{code="guest_held"} > 0
        labels: {severity: critical}
        annotations:
          summary: "A backup may have left a guest frozen or paused"
          description: "`lunfs status` on {{ $labels.instance }} names it, and the cure."

      - alert: LunfsRepositoryFinding
        expr: lunfs_backup_findings{code!~"archive_unreadable|pin_lost|guest_held"} > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A backup repository needs attention: {{ $labels.code }}"
          description: "`lunfs status` on {{ $labels.instance }} says why."

      - alert: LunfsSourceUnreachable
        expr: lunfs_source_wait_seconds > 10
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A VM on {{ $labels.volume }} waits for the source of its disk"
          description: "`lunfs status` on {{ $labels.instance }} names the disk and the cause."

      - alert: LunfsFillStalled
        expr: lunfs_sources_failing > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The data of an instant disk on {{ $labels.volume }} does not arrive"
          description: "`lunfs status` on {{ $labels.instance }} names the disk and the cause."
