# promtool test rules alerts-test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a healthy mount raises nothing
    interval: 1m
    input_series:
      - {series: 'up{job="lunfs"}', values: 1x120}
      - {series: 'lunfs_size_bytes{mountpoint="/m",volume="v"}', values: 1000x120}
      - {series: 'lunfs_available_bytes{mountpoint="/m",volume="v"}', values: 300x120}
      - {series: 'lunfs_lease_resumes_total{mountpoint="/m",volume="v"}', values: 2x120}
      - {series: 'lunfs_takeovers_total{mountpoint="/m",volume="v"}', values: 3x120}
      - {series: 'lunfs_mount_start_time_seconds{mountpoint="/m",volume="v"}', values: 0x120}
      - {series: 'lunfs_io_errors_total{mountpoint="/m",volume="v",op="read"}', values: 4x120}
      - {series: 'lunfs_io_duration_seconds_bucket{mountpoint="/m",volume="v",op="read",le="0.25"}', values: 0+1000x120}
      - {series: 'lunfs_io_duration_seconds_bucket{mountpoint="/m",volume="v",op="read",le="1.0"}', values: 0+1001x120}
      - {series: 'lunfs_io_duration_seconds_bucket{mountpoint="/m",volume="v",op="read",le="+Inf"}', values: 0+1001x120}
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

  - name: the lease expires and is renewed
    interval: 1m
    input_series:
      - {series: 'lunfs_lease_resumes_total{mountpoint="/m",volume="v"}', values: 0 0 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="LunfsStorageStalled"}', value: 1}
      - expr: *firing
        eval_time: 20m
        exp_samples: []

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

  - name: a workload does not come up
    interval: 1m
    input_series:
      - {series: 'lunfs_ha_workload_info{mountpoint="/m",volume="v",workload="db",state="starting"}', values: 1x9}
      - {series: 'lunfs_ha_workload_info{mountpoint="/m",volume="v",workload="web",state="running"}', values: 1x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="LunfsWorkloadDown"}', value: 1}

  - name: a notification names the machine, the problem and the next step
    interval: 1m
    input_series:
      - {series: 'lunfs_problem{instance="m1",mountpoint="/m",code="space_low",level="warning"}', values: 1x6}
    alert_rule_test:
      - alertname: LunfsWarning
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, instance: m1, mountpoint: /m, code: space_low, level: warning}
            exp_annotations:
              summary: /m on m1 has the problem space_low
              description: "`lunfs status` there says what is wrong, and what to do."
