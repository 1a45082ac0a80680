# promtool test rules alerts-test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a healthy mount raises nothing
    interval: 1m
    input_series:
      - {series: 'up{job="lunfs"}', values: 1x120}
      - {series: 'lunfs_mount_state{mountpoint="/m",state="running"}', values: 1x120}
      - {series: 'lunfs_mount_state{mountpoint="/m",state="dead"}', values: 0x120}
      - {series: 'lunfs_size_bytes{mountpoint="/m",volume="v"}', values: 1000x120}
      - {series: 'lunfs_available_bytes{mountpoint="/m",volume="v"}', values: 300x120}
      - {series: 'lunfs_lease_expired{mountpoint="/m",volume="v"}', values: 0x120}
      - {series: 'lunfs_lease_resumes_total{mountpoint="/m",volume="v"}', values: 2x120}
      - {series: 'lunfs_takeovers_total{mountpoint="/m",volume="v"}', values: 3x120}
      - {series: 'lunfs_mount_start_time_seconds{mountpoint="/m",volume="v"}', values: 0x120}
      - {series: 'lunfs_hosts{mountpoint="/m",volume="v",state="live"}', values: 2x120}
      - {series: 'lunfs_hosts{mountpoint="/m",volume="v",state="dead"}', values: 0x120}
      - {series: 'lunfs_heartbeat_age_seconds{mountpoint="/m",volume="v",peer="a"}', values: 1x120}
      - {series: 'lunfs_path_up{mountpoint="/m",volume="v",device="sda"}', values: 1x120}
      - {series: 'lunfs_io_errors_total{mountpoint="/m",volume="v",op="read"}', values: 4x120}
      - {series: 'lunfs_io_duration_seconds_bucket{mountpoint="/m",volume="v",op="read",le="0.25"}', values: 0+1000x120}
      - {series: 'lunfs_io_duration_seconds_bucket{mountpoint="/m",volume="v",op="read",le="1.0"}', values: 0+1001x120}
      - {series: 'lunfs_io_duration_seconds_bucket{mountpoint="/m",volume="v",op="read",le="+Inf"}', values: 0+1001x120}
      - {series: 'lunfs_lock_wait_longest_seconds{mountpoint="/m",volume="v"}', values: 2x120}
      - {series: 'lunfs_hook_events_pending{mountpoint="/m",volume="v"}', values: 0x120}
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2h
        exp_samples: []

  - name: a problem of any code and level raises an alert
    interval: 1m
    input_series:
      - {series: 'lunfs_problem{mountpoint="/m",code="export_socket_lost",level="critical"}', values: 1x9}
      - {series: 'lunfs_problem{mountpoint="/m",code="replica_overdue",level="warning"}', values: 2x9}
      - {series: 'lunfs_problem{mountpoint="/m",code="state_unreadable",level="unknown"}', values: 1x9}
    promql_expr_test:
      - expr: count by (alertname, level, severity) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="LunfsCritical",level="critical",severity="critical"}', value: 1}
          - {labels: '{alertname="LunfsWarning",level="warning",severity="warning"}', value: 1}
          - {labels: '{alertname="LunfsWarning",level="unknown",severity="warning"}', value: 1}

  - name: the endpoint is gone
    interval: 1m
    input_series:
      - {series: 'up{job="lunfs"}', values: 1 0x5}
      - {series: 'up{job="other"}', values: 0x6}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="LunfsMetricsDown"}', value: 1}

  - name: a restart is tolerated, a hung daemon is not
    interval: 1m
    input_series:
      - {series: 'lunfs_mount_state{mountpoint="/m",state="dead"}', values: 0 1 0x5}
      - {series: 'lunfs_mount_state{mountpoint="/m",state="hung"}', values: 0 0 0 1x3}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="LunfsMountDown"}', value: 1}

  - name: the daemon admits only root
    interval: 1m
    input_series:
      - {series: 'lunfs_mount_state{mountpoint="/m",state="denied"}', values: 1x6}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="LunfsMountUnreadable"}', value: 1}

  - name: the lease expires and is renewed
    interval: 1m
    input_series:
      - {series: 'lunfs_lease_expired{mountpoint="/m",volume="v"}', values: 0 1 0x20}
      - {series: 'lunfs_lease_resumes_total{mountpoint="/m",volume="v"}', values: 0 0 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LunfsLeaseExpired"}', value: 1}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="LunfsStorageStalled"}', value: 1}
      - expr: *firing
        eval_time: 20m
        exp_samples: []

  - name: the locking is unsound
    interval: 1m
    input_series:
      - {series: 'lunfs_locking_unsound{mountpoint="/m",volume="v"}', values: 0 1}
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LunfsLockingUnsound"}', value: 1}

  - name: the reservation was lost
    interval: 1m
    input_series:
      - {series: 'lunfs_reservation_lost{mountpoint="/m",volume="v"}', values: 0 1}
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LunfsReservationLost"}', value: 1}

  - name: a gateway has a reservation of its own
    interval: 1m
    input_series:
      - {series: 'lunfs_separate_reservations{mountpoint="/m",volume="v"}', values: 0 1}
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LunfsSeparateReservations"}', value: 1}

  - name: a block is damaged
    interval: 1m
    input_series:
      - {series: 'lunfs_damaged_blocks{mountpoint="/m",volume="v"}', values: 0 2}
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LunfsDamaged"}', value: 1}

  - name: a scrub finds what a repair has lost
    interval: 1m
    input_series:
      - {series: 'lunfs_scrub_findings{mountpoint="/m",volume="v"}', values: 0 2}
      - {series: 'lunfs_repair_lost_data{mountpoint="/m",volume="v"}', values: 0 1}
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LunfsScrubFoundDamage"}', value: 1}
          - {labels: '{alertname="LunfsRepairLostData"}', value: 1}

  - name: the array's pool is full
    interval: 1m
    input_series:
      - {series: 'lunfs_pool_full{mountpoint="/m",volume="v"}', values: 0 1}
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LunfsPoolFull"}', value: 1}

  - name: the volume fills
    interval: 1m
    input_series:
      - {series: 'lunfs_size_bytes{mountpoint="/m",volume="v"}', values: 1000x10}
      - {series: 'lunfs_available_bytes{mountpoint="/m",volume="v"}', values: 100 99x6 29}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="LunfsSpaceLow"}', value: 1}
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="LunfsSpaceLow"}', value: 1}
          - {labels: '{alertname="LunfsSpaceCritical"}', value: 1}

  - name: the volume will be full within a day
    interval: 1m
    input_series:
      - {series: 'lunfs_size_bytes{mountpoint="/m",volume="v"}', values: 1000x200}
      - {series: 'lunfs_available_bytes{mountpoint="/m",volume="v"}', values: 450-1x200}
    promql_expr_test:
      - expr: *firing
        eval_time: 100m
        exp_samples: []
      - expr: *firing
        eval_time: 120m
        exp_samples:
          - {labels: '{alertname="LunfsSpaceRunningOut"}', value: 1}

  - name: a host is taken over
    interval: 1m
    input_series:
      - {series: 'lunfs_takeovers_total{mountpoint="/m",volume="v"}', values: 0x20 1x20}
      - {series: 'lunfs_mount_start_time_seconds{mountpoint="/m",volume="v"}', values: 0x41}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: []
      - expr: *firing
        eval_time: 21m
        exp_samples:
          - {labels: '{alertname="LunfsTakeover"}', value: 1}
      - expr: *firing
        eval_time: 40m
        exp_samples: []

  - name: a host is taken over before the first scrape
    interval: 1m
    input_series:
      - {series: 'lunfs_takeovers_total{mountpoint="/m",volume="v"}', values: 1x20}
      - {series: 'lunfs_mount_start_time_seconds{mountpoint="/m",volume="v"}', values: 0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LunfsTakeover"}', value: 1}
      - expr: *firing
        eval_time: 16m
        exp_samples: []

  - name: a claim is handed back again and again
    interval: 1m
    input_series:
      - {series: 'lunfs_hosts{mountpoint="/m",volume="v",state="dead"}', values: 0 1 0 1}
      - {series: 'lunfs_hosts{mountpoint="/m",volume="v",state="claimed"}', values: 0 0 1 0}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="LunfsTakeoverStuck"}', value: 1}

  - name: a silent host cannot be fenced
    interval: 1m
    input_series:
      - {series: 'lunfs_heartbeat_age_seconds{mountpoint="/m",volume="v",peer="a"}', values: 75 135}
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LunfsHostSilent"}', value: 1}

  - name: a slot is damaged
    interval: 1m
    input_series:
      - {series: 'lunfs_hosts{mountpoint="/m",volume="v",state="corrupt"}', values: 1x2}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LunfsSlotDamaged"}', value: 1}

  - name: one of two paths is lost
    interval: 1m
    input_series:
      - {series: 'lunfs_path_up{mountpoint="/m",volume="v",device="sda"}', values: 1x3}
      - {series: 'lunfs_path_up{mountpoint="/m",volume="v",device="sdb"}', values: 1 0x2}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="LunfsPathLost"}', value: 1}

  - name: requests fail
    interval: 1m
    input_series:
      - {series: 'lunfs_io_errors_total{mountpoint="/m",volume="v",op="read"}', values: 0 1x20}
      - {series: 'lunfs_io_errors_total{mountpoint="/m",volume="v",op="write"}', values: 0 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LunfsIoErrors"}', value: 1}
      - expr: *firing
        eval_time: 20m
        exp_samples: []

  - name: the storage is slow
    interval: 1m
    input_series:
      - {series: 'lunfs_io_duration_seconds_bucket{mountpoint="/m",volume="v",op="read",le="0.5"}', values: 0+90x15}
      - {series: 'lunfs_io_duration_seconds_bucket{mountpoint="/m",volume="v",op="read",le="1.0"}', values: 0+100x15}
      - {series: 'lunfs_io_duration_seconds_bucket{mountpoint="/m",volume="v",op="read",le="+Inf"}', values: 0+100x15}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="LunfsStorageSlow"}', value: 1}

  - name: a lock is not released
    interval: 1m
    input_series:
      - {series: 'lunfs_lock_wait_longest_seconds{mountpoint="/m",volume="v"}', values: 15 75}
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LunfsLockWaitLong"}', value: 1}

  - name: a workload makes no progress
    interval: 1m
    input_series:
      - {series: 'lunfs_ha_workload_down{mountpoint="/m",volume="v",workload="w",cause="io_error"}', values: 1x20}
      - {series: 'lunfs_ha_problems{mountpoint="/m",volume="v",code="ha_stalled"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LunfsWorkloadStalled"}', value: 1}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="LunfsHaProblem"}', value: 1}
          - {labels: '{alertname="LunfsWorkloadStalled"}', value: 1}

  - name: HA lacks a workload, an agent and its reserve
    interval: 1m
    input_series:
      - {series: 'lunfs_ha_workload_info{mountpoint="/m",volume="v",workload="db",state="unplaced"}', values: 1x30}
      - {series: 'lunfs_ha_workload_info{mountpoint="/m",volume="v",workload="web",state="running"}', values: 1x30}
      - {series: 'lunfs_ha_agent_up{mountpoint="/m",volume="v"}', values: 0x30}
      - {series: 'lunfs_ha_reserve_lacking{mountpoint="/m",volume="v"}', values: 1x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="LunfsWorkloadDown"}', value: 1}
          - {labels: '{alertname="LunfsHaAgentDown"}', value: 1}
          - {labels: '{alertname="LunfsHaReserveLacking"}', value: 1}

  - name: an archive in danger is raised at once, other troubles of backups after an hour
    interval: 1m
    input_series:
      - {series: 'lunfs_backup_last_good_time_seconds{backup="old"}', values: 0x70}
      - {series: 'lunfs_backup_age_limit_seconds{backup="old"}', values: 60x70}
      - {series: 'lunfs_backup_last_good_time_seconds{backup="fresh"}', values: 0x70}
      - {series: 'lunfs_backup_age_limit_seconds{backup="fresh"}', values: 86400x70}
      - {series: 'lunfs_backup_failed{backup="fresh"}', values: 0x70}
      - {series: 'lunfs_backup_failed{backup="failed"}', values: 1x70}
      - {series: 'lunfs_backup_findings{code="pin_lost"}', values: 1x70}
      - {series: 'lunfs_backup_findings{code="other"}', values: 1x70}
      - {series: 'lunfs_backup_findings{code="guest_held"}', values: 1x5 0x64}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="LunfsGuestHeld"}', value: 1}
          - {labels: '{alertname="LunfsArchiveInDanger"}', value: 1}
      - expr: *firing
        eval_time: 70m
        exp_samples:
          - {labels: '{alertname="LunfsArchiveInDanger"}', value: 1}
          - {labels: '{alertname="LunfsBackupOverdue"}', value: 2}
          - {labels: '{alertname="LunfsRepositoryFinding"}', value: 1}

  - name: the source of an instant disk does not answer
    interval: 1m
    input_series:
      - {series: 'lunfs_source_wait_seconds{mountpoint="/m",volume="v"}', values: 0+60x15}
      - {series: 'lunfs_sources_failing{mountpoint="/m",volume="v"}', values: 1x15}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="LunfsSourceUnreachable"}', value: 1}
          - {labels: '{alertname="LunfsFillStalled"}', value: 1}

  - name: a hook keeps failing
    interval: 1m
    input_series:
      - {series: 'lunfs_hook_events_pending{mountpoint="/m",volume="v"}', values: 1x20}
      - {series: 'lunfs_hook_events_pending{mountpoint="/n",volume="w"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="LunfsHookFailing"}', value: 1}

  - name: a notification names the volume, the figure and the next step
    interval: 1m
    input_series:
      - {series: 'lunfs_size_bytes{mountpoint="/m",volume="v"}', values: 1000x6}
      - {series: 'lunfs_available_bytes{mountpoint="/m",volume="v"}', values: 80x6}
    alert_rule_test:
      - alertname: LunfsSpaceLow
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, mountpoint: /m, volume: v}
            exp_annotations:
              summary: v has 8% available
              description: Delete disks or snapshots; `lunfs disk list /m` shows their space.
