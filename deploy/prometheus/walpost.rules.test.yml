# Tests of the alert rules. Run them with: promtool test rules deploy/prometheus/walpost.rules.test.yml
# Each test queries all of `ALERTS`, so an unexpected alert fails it. Series have one sample per minute, and `1x5`
# stands for six samples with the value 1.
rule_files: [walpost.rules.yml]
evaluation_interval: 1m
group_eval_order: [walpost-series, walpost-availability, walpost-delivery, walpost-maintenance]

tests:
  - name: a leader and its standby on a busy server swap roles in a rolling restart
    interval: 1m
    input_series:
      # From minute 30, a and then b are replaced. Each is down for two minutes while the other takes over.
      - {series: 'up{job="walpost", instance="a:9464"}', values: "1x29 0x1 1x70"}
      - {series: 'up{job="walpost", instance="b:9464"}', values: "1x34 0x1 1x65"}
      - &a {series: 'walpost_relay_info{job="walpost", instance="a:9464", relay="shop", slot="walpost", database="db:5432/shop"}', values: "1x130"}
      - &b {series: 'walpost_relay_info{job="walpost", instance="b:9464", relay="shop", slot="walpost", database="db:5432/shop"}', values: "1x100"}
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x29 _x1 0x3 1x66"}
      - {series: 'walpost_leader{job="walpost", instance="b:9464"}', values: "0x30 1x3 _x1 0x65"}
      - {series: 'walpost_state{job="walpost", instance="a:9464", state="standby"}', values: "0x29 _x1 1x3 0x66"}
      - {series: 'walpost_state{job="walpost", instance="a:9464", state="stopped"}', values: "0x29 _x1 0x70"}
      - {series: 'walpost_state{job="walpost", instance="a:9464", state="lost"}', values: "0x29 _x1 0x70"}
      - {series: 'walpost_state{job="walpost", instance="a:9464", state="stalled"}', values: "0x29 _x1 0x70"}
      - {series: 'walpost_slot_wal_status{job="walpost", instance="a:9464", status="extended"}', values: "1x29 _x1 1x70"}
      - {series: 'walpost_slot_wal_status{job="walpost", instance="a:9464", status="unreserved"}', values: "0x29 _x1 0x70"}
      - {series: 'walpost_slot_retained_wal_bytes{job="walpost", instance="a:9464"}', values: "1e8+5e7x4 1e8+5e7x4 1e8+5e7x4 1e8+5e7x4 1e8+5e7x4 1e8x75"}
      - {series: 'walpost_slot_safe_wal_bytes{job="walpost", instance="a:9464"}', values: "5e10-5e7x4 5e10-5e7x4 5e10-5e7x4 5e10-5e7x4 5e10-5e7x4 5e10x75"}
      - {series: 'walpost_oldest_unconfirmed_age_seconds{job="walpost", instance="a:9464"}', values: "0.002x29 _x1 0.002x70"}
      - {series: 'walpost_confirmed_flush_age_seconds{job="walpost", instance="a:9464"}', values: "0.5x29 _x1 NaN+0x3 0.5x66"}
      - {series: 'walpost_messages_published_total{job="walpost", instance="a:9464"}', values: "0+60000x29 _x1 0+60000x70"}
      - {series: 'walpost_messages_failed_total{job="walpost", instance="a:9464", reason="too_large"}', values: "0x29 _x1 0x70"}
      - {series: 'walpost_retries_total{job="walpost", instance="a:9464", target="postgres", reason="session"}', values: "0x29 _x1 0x50 1x19"}
      - {series: 'walpost_end_to_end_latency_seconds_bucket{job="walpost", instance="a:9464", topic="orders", le="0.01"}', values: "0+59000x29 _x1 0+59000x70"}
      - {series: 'walpost_end_to_end_latency_seconds_bucket{job="walpost", instance="a:9464", topic="orders", le="10"}', values: "0+60000x29 _x1 0+60000x70"}
      - {series: 'walpost_end_to_end_latency_seconds_bucket{job="walpost", instance="a:9464", topic="orders", le="+Inf"}', values: "0+60000x29 _x1 0+60000x70"}
      - {series: 'walpost_parked_messages{job="walpost", instance="a:9464"}', values: "0x100"}
      - {series: 'walpost_clock_skew_seconds{job="walpost", instance="a:9464"}', values: "0.003x100"}
    promql_expr_test: &nothing_ever
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 10m, exp_samples: []}
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 32m, exp_samples: []}
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 37m, exp_samples: []}
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[100m])', eval_time: 100m, exp_samples: []}

  - name: a healthy relay with a limit of 128 MB, whose safe_wal_size falls within each WAL segment and then jumps back
    interval: 1m
    input_series:
      - *a
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x100"}
      - {series: 'walpost_slot_retained_wal_bytes{job="walpost", instance="a:9464"}', values: "2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4 2e4 8e4 5e4 3e4 7e4"}
      - {series: 'walpost_slot_safe_wal_bytes{job="walpost", instance="a:9464"}', values: "1.5e8-6e5x27 1.5e8-6e5x27 1.5e8-6e5x27 1.5e8-6e5x27"}
    promql_expr_test: *nothing_ever

  - name: a healthy relay whose load increases suddenly, and then retains several WAL segments
    interval: 1m
    input_series:
      - *a
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x100"}
      - {series: 'walpost_slot_retained_wal_bytes{job="walpost", instance="a:9464"}', values: "1e4x30 1e8+3e7x4 1e8+3e7x4 1e8+3e7x4 1e8+3e7x4 1e8+3e7x4 1e8+3e7x4 1e8+3e7x4 1e8+3e7x4 1e8+3e7x4 1e8+3e7x4 1e8+3e7x4 1e8+3e7x4 1e8+3e7x4 1e8+3e7x4"}
      - {series: 'walpost_slot_safe_wal_bytes{job="walpost", instance="a:9464"}', values: "1e9x30 9e8-3e7x4 9e8-3e7x4 9e8-3e7x4 9e8-3e7x4 9e8-3e7x4 9e8-3e7x4 9e8-3e7x4 9e8-3e7x4 9e8-3e7x4 9e8-3e7x4 9e8-3e7x4 9e8-3e7x4 9e8-3e7x4 9e8-3e7x4"}
    promql_expr_test: *nothing_ever

  - name: the runbook's address is that of a reachable relay
    interval: 1m
    input_series:
      - *b
      - {series: 'up{job="walpost", instance="a:9464"}', values: "0x10"}
    alert_rule_test:
      - alertname: WalpostDown
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, job: walpost, instance: "a:9464"}
            exp_annotations:
              summary: The relay a:9464 is not responding
              description: >-
                The process has exited or hangs, or Prometheus cannot reach it. Another replica may have taken over. If
                none has, WalpostNoLeader or WalpostAbsent also fires.
              runbook: docs/alerts.md#walpostdown
              runbook_url: http://b:9464/runbook#walpostdown

  - name: an idle outbox on a busy server, whose settings delete nothing
    interval: 1m
    input_series:
      - *a
      - {series: 'up{job="walpost", instance="a:9464"}', values: "1x100"}
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x100"}
      - {series: 'walpost_state{job="walpost", instance="a:9464", state="streaming"}', values: "1x100"}
      - {series: 'walpost_slot_retained_wal_bytes{job="walpost", instance="a:9464"}', values: "2e7x100"}
      - {series: 'walpost_slot_safe_wal_bytes{job="walpost", instance="a:9464"}', values: "NaN+0x100"}
      - {series: 'walpost_oldest_unconfirmed_age_seconds{job="walpost", instance="a:9464"}', values: "0x100"}
      - {series: 'walpost_confirmed_flush_age_seconds{job="walpost", instance="a:9464"}', values: "59x100"}
      - {series: 'walpost_messages_published_total{job="walpost", instance="a:9464"}', values: "7x100"}
      - {series: 'walpost_messages_failed_total{job="walpost", instance="a:9464", reason="too_large"}', values: "0x100"}
      - {series: 'walpost_end_to_end_latency_seconds_bucket{job="walpost", instance="a:9464", topic="orders", le="+Inf"}', values: "7x100"}
      - {series: 'walpost_outbox_rows{job="walpost", instance="a:9464"}', values: "7x100"}
      - {series: 'walpost_last_prune_timestamp_seconds{job="walpost", instance="a:9464"}', values: "NaN+0x100"}
    promql_expr_test: *nothing_ever

  - name: brokers are unavailable for four minutes, and the backlog drains within a minute
    interval: 1m
    input_series:
      - *a
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x100"}
      - {series: 'walpost_state{job="walpost", instance="a:9464", state="stalled"}', values: "0x30 1x3 0x65"}
      - {series: 'walpost_oldest_unconfirmed_age_seconds{job="walpost", instance="a:9464"}', values: "0x30 60+60x3 120 0x64"}
      - {series: 'walpost_confirmed_flush_age_seconds{job="walpost", instance="a:9464"}', values: "1x30 60+60x3 1x65"}
      - {series: 'walpost_slot_retained_wal_bytes{job="walpost", instance="a:9464"}', values: "1e8x30 1e9+1e9x3 1e8x65"}
      - {series: 'walpost_slot_safe_wal_bytes{job="walpost", instance="a:9464"}', values: "5e10x30 4.9e10-1e9x3 5e10x65"}
      - {series: 'walpost_retries_total{job="walpost", instance="a:9464", target="kafka", reason="stalled"}', values: "0x30 1+1x3 4x65"}
    promql_expr_test:
      - expr: 'sum by (alertname, severity) (count_over_time(ALERTS{alertstate="firing"}[100m]))'
        eval_time: 100m
        exp_samples: [{labels: '{alertname="WalpostEventsLate", severity="warning"}', value: 4}]

  - name: brokers stay unavailable until the slot is lost
    interval: 1m
    input_series:
      - *a
      # From minute 11, the server writes 500 MB per minute. The slot may retain 50 GB.
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x114 0x20"}
      - {series: 'walpost_state{job="walpost", instance="a:9464", state="stalled"}', values: "0x10 1x103 0x20"}
      - {series: 'walpost_state{job="walpost", instance="a:9464", state="lost"}', values: "0x114 1x20"}
      - {series: 'walpost_oldest_unconfirmed_age_seconds{job="walpost", instance="a:9464"}', values: "0x10 60+60x103 0x20"}
      - {series: 'walpost_slot_retained_wal_bytes{job="walpost", instance="a:9464"}', values: "1e8x10 5e8+5e8x103 NaN+0x20"}
      - {series: 'walpost_slot_safe_wal_bytes{job="walpost", instance="a:9464"}', values: "NaN 5e10x9 4.95e10-5e8x103 NaN+0x20"}
      - {series: 'walpost_slot_wal_status{job="walpost", instance="a:9464", status="unreserved"}', values: "0x110 1x3 0x20"}
      - {series: 'walpost_slot_wal_status{job="walpost", instance="a:9464", status="lost"}', values: "0x114 1x20"}
      # The standby reports the same slot, and must not fire a second alert.
      - *b
      - {series: 'walpost_state{job="walpost", instance="b:9464", state="standby"}', values: "1x120"}
      - {series: 'walpost_slot_retained_wal_bytes{job="walpost", instance="b:9464"}', values: "1e8x10 5e8+5e8x103"}
      - {series: 'walpost_slot_safe_wal_bytes{job="walpost", instance="b:9464"}', values: "5e10x10 4.95e10-5e8x103"}
      - {series: 'walpost_slot_wal_status{job="walpost", instance="b:9464", status="unreserved"}', values: "0x110 1x3"}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 15m
        exp_samples: [{labels: '{alertname="WalpostEventsLate"}', value: 1}]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 18m
        exp_samples: [{labels: '{alertname="WalpostStalled"}', value: 1}]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="WalpostStalled"}', value: 1}
          - {labels: '{alertname="WalpostWalRoomRunsOut"}', value: 1}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 90m
        exp_samples:
          - {labels: '{alertname="WalpostStalled"}', value: 1}
          - {labels: '{alertname="WalpostWalRoomRunsOut"}', value: 1}
          - {labels: '{alertname="WalpostWalRoomLow"}', value: 1}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing", alertname="WalpostSlotAtRisk"})'
        eval_time: 112m
        exp_samples: [{labels: '{alertname="WalpostSlotAtRisk"}', value: 1}]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 120m
        exp_samples: [{labels: '{alertname="WalpostSlotLost"}', value: 1}]

  - name: without a limit, a long outage fires an alert on the size of the WAL
    interval: 1m
    input_series:
      - {series: 'walpost_relay_info{job="walpost", instance="c:9464", relay="c", slot="walpost", database="db:5432/c"}', values: "1x100"}
      - *a
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x100"}
      - {series: 'walpost_slot_retained_wal_bytes{job="walpost", instance="a:9464"}', values: "0+5e8x100"}
      - {series: 'walpost_slot_safe_wal_bytes{job="walpost", instance="a:9464"}', values: "NaN+0x100"}
      # This slot has a limit and is far from it.
      - {series: 'walpost_slot_retained_wal_bytes{job="walpost", instance="c:9464"}', values: "3e10x100"}
      - {series: 'walpost_slot_safe_wal_bytes{job="walpost", instance="c:9464"}', values: "2e11x100"}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 40m, exp_samples: []}
      - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
        eval_time: 1h
        exp_samples: [{labels: '{alertname="WalpostWalUnbounded", instance="a:9464"}', value: 1}]

  - name: of two outboxes in one job, one has no leader
    interval: 1m
    input_series:
      - *a
      - *b
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x9 0x60"}
      - {series: 'walpost_leader{job="walpost", instance="b:9464"}', values: "0x70"}
      - {series: 'walpost_state{job="walpost", instance="a:9464", state="starting"}', values: "0x9 1x60"}
      - {series: 'walpost_relay_info{job="walpost", instance="c:9464", slot="walpost", database="db:5432/billing"}', values: "1x70"}
      - {series: 'walpost_leader{job="walpost", instance="c:9464"}', values: "1x70"}
      # A third outbox has shards, one of which has lost its slot. A different alert reports that.
      - {series: 'walpost_relay_info{job="walpost", instance="d:9464", slot="walpost", database="db:5432/mail"}', values: "1x70"}
      - {series: 'walpost_leader{job="walpost", instance="d:9464", shard="0"}', values: "1x70"}
      - {series: 'walpost_leader{job="walpost", instance="d:9464", shard="1"}', values: "0x70"}
      - {series: 'walpost_state{job="walpost", instance="d:9464", shard="0", state="lost"}', values: "0x70"}
      - {series: 'walpost_state{job="walpost", instance="d:9464", shard="1", state="lost"}', values: "1x70"}
    promql_expr_test:
      - expr: 'count by (alertname, database, slot, instance, shard) (ALERTS{alertstate="firing"})'
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="WalpostNoLeader", database="db:5432/shop", slot="walpost"}', value: 1}
          - {labels: '{alertname="WalpostCannotStart", database="db:5432/shop", slot="walpost", instance="a:9464"}', value: 1}
          - {labels: '{alertname="WalpostSlotLost", database="db:5432/mail", slot="walpost", instance="d:9464", shard="1"}', value: 1}

  - name: a relay recovers for ten minutes after a failover, and a new process finds phantoms before its first scrape
    interval: 1m
    input_series:
      - {series: 'walpost_relay_info{job="walpost", instance="c:9464", relay="c", slot="walpost", database="db:5432/c"}', values: "1x100"}
      - *a
      - *b
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x4 0x9 1x85"}
      - {series: 'walpost_leader{job="walpost", instance="b:9464"}', values: "0x100"}
      - {series: 'walpost_state{job="walpost", instance="a:9464", state="recovering"}', values: "0x4 1x9 0x85"}
      - {series: 'walpost_messages_published_total{job="walpost", instance="a:9464"}', values: "0x4 100+100x9 1000x85"}
      - {series: 'walpost_auto_recoveries_total{job="walpost", instance="a:9464", cause="failover"}', values: "0x14 1x85"}
      - {series: 'walpost_phantom_records_total{job="walpost", instance="c:9464", shard="0"}', values: "_x15 150x85"}
      - {series: 'process_start_time_seconds{job="walpost", instance="c:9464"}', values: "_x15 890x85"}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
        eval_time: 14m
        exp_samples: [{labels: '{alertname="WalpostEventsLate", instance="a:9464"}', value: 1}]
      - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="WalpostAutoRecovered", instance="a:9464"}', value: 1}
          - {labels: '{alertname="WalpostPhantoms", instance="c:9464"}', value: 1}
      - {expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})', eval_time: 80m, exp_samples: []}

  - name: a recovery is blocked, and a standby waits for it
    interval: 1m
    input_series:
      - *a
      - *b
      - {series: 'walpost_state{job="walpost", instance="a:9464", state="recovering"}', values: "0x9 1x20"}
      - {series: 'walpost_state{job="walpost", instance="b:9464", state="recovering"}', values: "0x9 1x20"}
      - {series: 'walpost_messages_published_total{job="walpost", instance="a:9464"}', values: "0+100x9 900x20"}
      - {series: 'walpost_oldest_unconfirmed_age_seconds{job="walpost", instance="a:9464"}', values: "0x9 0+60x20"}
    promql_expr_test:
      - expr: 'count by (alertname, relay) (ALERTS{alertstate="firing", severity="critical"})'
        eval_time: 14m
        exp_samples: &stuck [{labels: '{alertname="WalpostRecoveryStuck", relay="shop"}', value: 1}]
      - {expr: 'count by (alertname, relay) (ALERTS{alertstate="firing", severity="critical"})', eval_time: 25m, exp_samples: *stuck}

  - name: a recovery keeps publishing, but never ends
    interval: 1m
    input_series:
      - *a
      - {series: 'walpost_messages_published_total{job="walpost", instance="a:9464"}', values: "0+100x130"}
      - {series: 'walpost_state{job="walpost", instance="a:9464", state="recovering"}', values: "1x130"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing", severity="critical"}', eval_time: 115m, exp_samples: []}
      - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
        eval_time: 125m
        exp_samples:
          - {labels: '{alertname="WalpostRecovering", instance="a:9464"}', value: 1}
          - {labels: '{alertname="WalpostRecoveryStuck"}', value: 1}

  - name: no relay has ever been scraped
    interval: 1m
    input_series:
      - {series: 'up{job="another", instance="c:80"}', values: "1x20"}
    promql_expr_test:
      - expr: 'count by (alertname, slot) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples: [{labels: '{alertname="WalpostAbsent"}', value: 1}]

  - name: one replica is down, and then all are
    interval: 5m
    input_series:
      - {series: 'up{job="monitoring/walpost", instance="a:9464"}', values: "1x11 0x40"}
      - {series: 'up{job="monitoring/walpost", instance="b:9464"}', values: "1x23 0x40"}
      - {series: 'up{job="another", instance="c:80"}', values: "0x40"}
      - {series: 'walpost_relay_info{job="monitoring/walpost", instance="a:9464", slot="walpost", database="db:5432/shop"}', values: "1x11"}
      - {series: 'walpost_relay_info{job="monitoring/walpost", instance="b:9464", slot="walpost", database="db:5432/shop"}', values: "1x23"}
      - {series: 'walpost_leader{job="monitoring/walpost", instance="b:9464"}', values: "1x23"}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 1h, exp_samples: []}
      - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
        eval_time: 80m
        exp_samples: [{labels: '{alertname="WalpostDown", instance="a:9464"}', value: 1}]
      - expr: 'count by (alertname, slot) (ALERTS{alertstate="firing"})'
        eval_time: 150m
        exp_samples:
          - {labels: '{alertname="WalpostDown", slot="walpost"}', value: 2}
          - {labels: '{alertname="WalpostAbsent", slot="walpost"}', value: 1}

  - name: states that need an operator
    interval: 1m
    input_series:
      - *a
      - *b
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "0x120"}
      - {series: 'walpost_leader{job="walpost", instance="b:9464"}', values: "0x120"}
      - {series: 'walpost_state{job="walpost", instance="a:9464", state="gap"}', values: "1x30 0x90"}
      - {series: 'walpost_state{job="walpost", instance="b:9464", state="publication_changed"}', values: "1x30 0x90"}
      # A recovery starts and is interrupted.
      - {series: 'walpost_state{job="walpost", instance="a:9464", state="recovering"}', values: "0x30 1x90"}
      - {series: 'walpost_state{job="walpost", instance="b:9464", state="recovering"}', values: "0x30 1x90"}
    promql_expr_test:
      - expr: 'count by (alertname, state) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="WalpostDecisionNeeded", state="gap"}', value: 1}
          - {labels: '{alertname="WalpostDecisionNeeded", state="publication_changed"}', value: 1}
      - expr: 'count by (alertname, state) (ALERTS{alertstate="firing"})'
        eval_time: 80m
        exp_samples:
          - {labels: '{alertname="WalpostEventsLate", state="recovering"}', value: 2}
          - {labels: '{alertname="WalpostRecoveryStuck", state="recovering"}', value: 1}
      - expr: 'count by (alertname, state) (ALERTS{alertstate="firing"})'
        eval_time: 100m
        exp_samples:
          - {labels: '{alertname="WalpostRecovering", state="recovering"}', value: 2}
          - {labels: '{alertname="WalpostRecoveryStuck", state="recovering"}', value: 1}

  - name: a message that cannot be sent stops one relay, and is parked by another, which then hands over
    interval: 1m
    input_series:
      - *a
      - *b
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x60"}
      - {series: 'walpost_state{job="walpost", instance="a:9464", state="stopped"}', values: "0x5 1x54"}
      - {series: 'walpost_oldest_unconfirmed_age_seconds{job="walpost", instance="a:9464"}', values: "0x5 0+60x54"}
      - {series: 'walpost_relay_info{job="walpost", instance="c:9464", slot="walpost", database="db:5432/billing"}', values: "1x60"}
      - {series: 'walpost_relay_info{job="walpost", instance="d:9464", slot="walpost", database="db:5432/billing"}', values: "1x60"}
      - {series: 'walpost_leader{job="walpost", instance="c:9464"}', values: "1x30 0x29"}
      - {series: 'walpost_leader{job="walpost", instance="d:9464"}', values: "0x30 1x29"}
      # The count of parked messages on c is stale after c has handed over.
      - {series: 'walpost_parked_messages{job="walpost", instance="c:9464"}', values: "0x5 2x54"}
      - {series: 'walpost_parked_messages{job="walpost", instance="d:9464"}', values: "0x60"}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="WalpostDecisionNeeded", instance="a:9464"}', value: 1}
          - {labels: '{alertname="WalpostParked", instance="c:9464"}', value: 1}
      - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
        eval_time: 40m
        exp_samples: [{labels: '{alertname="WalpostDecisionNeeded", instance="a:9464"}', value: 1}]

  - name: one walsender hangs, and another waits for a standby for three minutes
    interval: 1m
    input_series:
      - *a
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x60"}
      - {series: 'walpost_state{job="walpost", instance="a:9464", state="stalled"}', values: "0x5 1x2 0x20 1x30"}
      - {series: 'walpost_oldest_unconfirmed_age_seconds{job="walpost", instance="a:9464"}', values: "0x60"}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 20m, exp_samples: []}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 40m
        exp_samples: [{labels: '{alertname="WalpostPostgresSilent"}', value: 1}]

  - name: failed events, late events and reconnections, each on a different relay
    interval: 1m
    input_series:
      - *b
      - {series: 'walpost_relay_info{job="walpost", instance="c:9464", relay="c", slot="walpost", database="db:5432/c"}', values: "1x100"}
      - {series: 'walpost_relay_info{job="walpost", instance="d:9464", relay="d", slot="walpost", database="db:5432/d"}', values: "1x100"}
      - {series: 'walpost_relay_info{job="walpost", instance="e:9464", relay="e", slot="walpost", database="db:5432/e"}', values: "1x100"}
      - {series: 'walpost_relay_info{job="walpost", instance="f:9464", relay="f", slot="walpost", database="db:5432/f"}', values: "1x100"}
      - *a
      # One message in fifty fails on one relay, and one in a thousand on another.
      - {series: 'walpost_messages_published_total{job="walpost", instance="a:9464"}', values: "0+4900x60"}
      - {series: 'walpost_messages_failed_total{job="walpost", instance="a:9464", reason="too_large"}', values: "0+60x60"}
      - {series: 'walpost_messages_failed_total{job="walpost", instance="a:9464", reason="null_key"}', values: "0+40x60"}
      - {series: 'walpost_messages_published_total{job="walpost", instance="b:9464"}', values: "0+9990x60"}
      - {series: 'walpost_messages_failed_total{job="walpost", instance="b:9464", reason="too_large"}', values: "0+10x60"}
      # Kafka loses records of one relay.
      - {series: 'walpost_kafka_records_lost_total{job="walpost", instance="a:9464"}', values: "0x60"}
      - {series: 'walpost_kafka_records_lost_total{job="walpost", instance="b:9464"}', values: "0x30 100x29"}
      # Across both topics, 2% of the events take up to 30 seconds on one relay, and 0.5% on another.
      - {series: 'walpost_end_to_end_latency_seconds_bucket{job="walpost", instance="c:9464", topic="orders", le="10"}', values: "0+900x60"}
      - {series: 'walpost_end_to_end_latency_seconds_bucket{job="walpost", instance="c:9464", topic="orders", le="30"}', values: "0+920x60"}
      - {series: 'walpost_end_to_end_latency_seconds_bucket{job="walpost", instance="c:9464", topic="orders", le="+Inf"}', values: "0+920x60"}
      - {series: 'walpost_end_to_end_latency_seconds_bucket{job="walpost", instance="c:9464", topic="mail", le="10"}', values: "0+80x60"}
      - {series: 'walpost_end_to_end_latency_seconds_bucket{job="walpost", instance="c:9464", topic="mail", le="30"}', values: "0+80x60"}
      - {series: 'walpost_end_to_end_latency_seconds_bucket{job="walpost", instance="c:9464", topic="mail", le="+Inf"}', values: "0+80x60"}
      - {series: 'walpost_end_to_end_latency_seconds_bucket{job="walpost", instance="d:9464", topic="mail", le="10"}', values: "0+995x60"}
      - {series: 'walpost_end_to_end_latency_seconds_bucket{job="walpost", instance="d:9464", topic="mail", le="+Inf"}', values: "0+1000x60"}
      # One relay reconnects twice a minute, and another ten times during a failover.
      - {series: 'walpost_retries_total{job="walpost", instance="e:9464", target="postgres", reason="session"}', values: "0+1x60"}
      - {series: 'walpost_retries_total{job="walpost", instance="e:9464", target="postgres", reason="unreachable"}', values: "0+1x60"}
      - {series: 'walpost_retries_total{job="walpost", instance="e:9464", target="kafka", reason="stalled"}', values: "0x60"}
      - {series: 'walpost_retries_total{job="walpost", instance="f:9464", target="postgres", reason="unreachable"}', values: "0x20 5x1 10x38"}
    promql_expr_test:
      - expr: 'count by (alertname, instance, target) (ALERTS{alertstate="firing"})'
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="WalpostMessagesFail", instance="a:9464"}', value: 1}
          - {labels: '{alertname="WalpostKafkaLostRecords", instance="b:9464"}', value: 1}
          - {labels: '{alertname="WalpostSlow", instance="c:9464"}', value: 1}
          - {labels: '{alertname="WalpostUnsteady", instance="e:9464", target="postgres"}', value: 1}

  - name: one relay cannot write its checkpoint, and another is publishing a large transaction
    interval: 1m
    input_series:
      - *a
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x60"}
      - {series: 'walpost_confirmed_flush_age_seconds{job="walpost", instance="a:9464"}', values: "0+60x60"}
      - {series: 'walpost_oldest_unconfirmed_age_seconds{job="walpost", instance="a:9464"}', values: "0.01x60"}
      - {series: 'walpost_clock_skew_seconds{job="walpost", instance="a:9464"}', values: "-1.5x60"}
      - *b
      - {series: 'walpost_leader{job="walpost", instance="b:9464"}', values: "1x60"}
      - {series: 'walpost_confirmed_flush_age_seconds{job="walpost", instance="b:9464"}', values: "0x30 0+60x7 0x20"}
      - {series: 'walpost_oldest_unconfirmed_age_seconds{job="walpost", instance="b:9464"}', values: "0x30 0+35x7 0x20"}
      - {series: 'walpost_clock_skew_seconds{job="walpost", instance="b:9464"}', values: "0.4x60"}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (last_over_time(ALERTS{alertstate="firing"}[1h]))'
        eval_time: 1h
        exp_samples:
          - {labels: '{alertname="WalpostPositionNotRecorded", instance="a:9464"}', value: 1}
          - {labels: '{alertname="WalpostEventsLate", instance="b:9464"}', value: 1}
          - {labels: '{alertname="WalpostClockSkew", instance="a:9464"}', value: 1}

  - name: pruning is configured, but no replica deletes rows
    interval: 10m
    input_series:
      # b is the leader, and a deletes rows until it loses the privilege. b has not deleted any rows for a long time,
      # which is normal.
      - *a
      - *b
      - {series: 'walpost_leader{job="walpost", instance="b:9464"}', values: "1x60"}
      - {series: 'walpost_outbox_rows{job="walpost", instance="a:9464"}', values: "NaN+0x60"}
      - {series: 'walpost_outbox_rows{job="walpost", instance="b:9464"}', values: "1000+10x60"}
      - {series: 'walpost_last_prune_timestamp_seconds{job="walpost", instance="a:9464"}', values: "0+600x6 3600x20"}
      - {series: 'walpost_last_prune_timestamp_seconds{job="walpost", instance="b:9464"}', values: "0x60"}
      # This relay deletes nothing either, but its table is not growing.
      - {series: 'walpost_relay_info{job="walpost", instance="c:9464", slot="walpost", database="db:5432/billing"}', values: "1x60"}
      - {series: 'walpost_outbox_rows{job="walpost", instance="c:9464"}', values: "1000x60"}
      - {series: 'walpost_last_prune_timestamp_seconds{job="walpost", instance="c:9464"}', values: "0x60"}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 2h, exp_samples: []}
      - expr: 'count by (alertname, database) (ALERTS{alertstate="firing"})'
        eval_time: 200m
        exp_samples: [{labels: '{alertname="WalpostOutboxNotPruned", database="db:5432/shop"}', value: 1}]

  - name: cleanup fails for five minutes and later permanently, on one of two replicas
    interval: 1m
    input_series:
      - *a
      - *b
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x60"}
      - {series: 'walpost_cleanup_failing{job="walpost", instance="a:9464"}', values: "0x4 1x4 0x19 1x30"}
      - {series: 'walpost_cleanup_failing{job="walpost", instance="b:9464"}', values: "NaN+0x60"}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 40m, exp_samples: []}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 50m
        exp_samples: [{labels: '{alertname="WalpostCleanupFailing"}', value: 1}]

  - name: the partitions fall below three days after ten minutes, and are created later
    interval: 1m
    input_series:
      - *a
      - *b
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x40"}
      - {series: 'walpost_partitions_end_timestamp_seconds{job="walpost", instance="a:9464"}', values: "259800x29 691200x10"}
      - {series: 'walpost_partitions_end_timestamp_seconds{job="walpost", instance="b:9464"}', values: "NaN+0x40"}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 10m, exp_samples: []}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples: [{labels: '{alertname="WalpostPartitionsRunOut"}', value: 1}]
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 35m, exp_samples: []}

  - name: a ring is late for a few minutes, and later stops until it is repaired
    interval: 1m
    input_series:
      - *a
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x40"}
      - {series: 'walpost_warning{job="walpost", instance="a:9464", name="ring_stalled"}', values: "1x5 0x3 1x19 0x10"}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 24m, exp_samples: []}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 26m
        exp_samples: [{labels: '{alertname="WalpostRingStalled"}', value: 1}]
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 32m, exp_samples: []}

  - name: a standby is restarted, and later cannot start beside a healthy leader
    interval: 1m
    input_series:
      - *a
      - *b
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x20"}
      - {series: 'walpost_leader{job="walpost", instance="b:9464"}', values: "0x20"}
      - {series: 'walpost_state{job="walpost", instance="b:9464", state="starting"}', values: "0 1 0x7 1x4 0x5"}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 2m, exp_samples: []}
      - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
        eval_time: 12m
        exp_samples: [{labels: '{alertname="WalpostCannotStart", instance="b:9464"}', value: 1}]
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 17m, exp_samples: []}

  - name: a transaction is too large to be merged, and the trigger is then dropped
    interval: 1m
    input_series:
      - *a
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x20"}
      - {series: 'walpost_warning{job="walpost", instance="a:9464", name="unmerged_update"}', values: "1x6 0x13"}
      - {series: 'walpost_warning{job="walpost", instance="a:9464", name="unreported_updates"}', values: "0x4 1x7 0x7"}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 6m
        exp_samples: [{labels: '{alertname="WalpostUnmergedUpdates"}', value: 1}]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 11m
        exp_samples: [{labels: '{alertname="WalpostUnmergedUpdates"}', value: 1}]
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 17m, exp_samples: []}

  - name: a cluster gets a second broker, and a topic later gets more partitions
    interval: 1m
    input_series:
      - *a
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x20"}
      - {series: 'walpost_warning{job="walpost", instance="a:9464", name="single_replica"}', values: "1x4 0x15"}
      - {series: 'walpost_warning{job="walpost", instance="a:9464", name="added_partitions"}', values: "0x7 1x4 0x7"}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 3m
        exp_samples: [{labels: '{alertname="WalpostSingleReplica"}', value: 1}]
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 11m
        exp_samples: [{labels: '{alertname="WalpostAddedPartitions"}', value: 1}]
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 15m, exp_samples: []}

  - name: a polling relay returns, and later a connector
    interval: 1m
    input_series:
      - *a
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x30"}
      - {series: 'walpost_warning{job="walpost", instance="a:9464", name="unmarked_rows"}', values: "1x30"}
      - {series: 'walpost_warning{job="walpost", instance="a:9464", name="polling_relay"}', values: "0x4 1x4 0x20"}
      - {series: 'walpost_connectors_restarted{job="walpost", instance="a:9464", shard="0"}', values: "0x19 1x10"}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 8m
        exp_samples: [{labels: '{alertname="WalpostOldRelayRunning"}', value: 1}]
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 15m, exp_samples: []}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 25m
        exp_samples: [{labels: '{alertname="WalpostOldRelayRunning"}', value: 1}]

  - name: one release of scheduled events fails, and later a row stays overdue
    interval: 1m
    input_series:
      - *a
      - {series: 'walpost_leader{job="walpost", instance="a:9464"}', values: "1x30"}
      - {series: 'walpost_warning{job="walpost", instance="a:9464", name="scheduled_rows"}', values: "1x5 0x3 1x14 0x5"}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 5m, exp_samples: []}
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 19m, exp_samples: []}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 21m
        exp_samples: [{labels: '{alertname="WalpostScheduledRowsLate"}', value: 1}]
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 27m, exp_samples: []}

  - name: certificates have three days left, or 23 hours of 24, were just renewed, or do not exist
    interval: 1m
    input_series:
      - *b
      - *a
      - {series: 'walpost_certificate_not_before_timestamp_seconds{job="walpost", instance="a:9464", shown_to="kafka"}', values: "-6652800x60"}
      - {series: 'walpost_certificate_not_after_timestamp_seconds{job="walpost", instance="a:9464", shown_to="kafka"}', values: "259200x60"}
      - {series: 'walpost_certificate_not_before_timestamp_seconds{job="walpost", instance="a:9464", shown_to="postgres"}', values: "0x60"}
      - {series: 'walpost_certificate_not_after_timestamp_seconds{job="walpost", instance="a:9464", shown_to="postgres"}', values: "86400x60"}
      - {series: 'walpost_certificate_not_before_timestamp_seconds{job="walpost", instance="a:9464", shown_to="http"}', values: "-6652800x30 1800x30"}
      - {series: 'walpost_certificate_not_after_timestamp_seconds{job="walpost", instance="a:9464", shown_to="http"}', values: "259200x30 7776000x30"}
      - {series: 'walpost_certificate_not_before_timestamp_seconds{job="walpost", instance="b:9464", shown_to="http"}', values: "NaN+0x60"}
      - {series: 'walpost_certificate_not_after_timestamp_seconds{job="walpost", instance="b:9464", shown_to="http"}', values: "NaN+0x60"}
    promql_expr_test:
      - expr: 'count by (alertname, shown_to) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="WalpostCertificateEnds", shown_to="http"}', value: 1}
          - {labels: '{alertname="WalpostCertificateEnds", shown_to="kafka"}', value: 1}
      - expr: 'count by (alertname, shown_to) (ALERTS{alertstate="firing"})'
        eval_time: 1h
        exp_samples: [{labels: '{alertname="WalpostCertificateEnds", shown_to="kafka"}', value: 1}]

  - name: alerts name the service and keep the labels of its team, although its replicas differ in a label
    interval: 1m
    input_series:
      - {series: 'walpost_relay_info{job="walpost", instance="a:9464", team="red", node="1", relay="shop", slot="shop", database="db:5432/shop"}', values: "1x30"}
      - {series: 'walpost_relay_info{job="walpost", instance="b:9464", team="red", node="2", relay="shop", slot="shop", database="db:5432/shop"}', values: "1x30"}
      - {series: 'walpost_leader{job="walpost", instance="a:9464", team="red", node="1"}', values: "1x30"}
      - {series: 'walpost_leader{job="walpost", instance="b:9464", team="red", node="2"}', values: "0x30"}
      - {series: 'walpost_state{job="walpost", instance="a:9464", team="red", node="1", state="stalled"}', values: "1x30"}
      - {series: 'walpost_cleanup_failing{job="walpost", instance="a:9464", team="red", node="1"}', values: "1x30"}
      - {series: 'walpost_oldest_unconfirmed_age_seconds{job="walpost", instance="a:9464", team="red", node="1"}', values: "0+60x30"}
    promql_expr_test:
      - expr: 'count by (alertname, relay, database, team) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="WalpostStalled", relay="shop", database="db:5432/shop", team="red"}', value: 1}
          - {labels: '{alertname="WalpostCleanupFailing", relay="shop", database="db:5432/shop", team="red"}', value: 1}

  - name: one service is retired, the databases of two are renamed, and a fourth is down
    interval: 1m
    input_series:
      - {series: 'walpost_relay_info{job="walpost", instance="a:9464", team="red", relay="retired", slot="a", database="db:5432/a"}', values: "1x10 stale"}
      # This relay keeps its address.
      - {series: 'walpost_relay_info{job="walpost", instance="b:9464", relay="walpost", slot="b", database="db:5432/old_b"}', values: "1x10 stale"}
      - {series: 'walpost_relay_info{job="walpost", instance="b:9464", relay="walpost", slot="b", database="db:5432/b"}', values: "_x11 1x90"}
      # This one keeps its name.
      - {series: 'walpost_relay_info{job="walpost", instance="c:9464", relay="mail", slot="c", database="db:5432/old_c"}', values: "1x10 stale"}
      - {series: 'walpost_relay_info{job="walpost", instance="d:9464", relay="mail", slot="c", database="db:5432/c"}', values: "_x11 1x90"}
      - {series: 'walpost_relay_info{job="walpost", instance="e:9464", relay="down", slot="e", database="db:5432/e"}', values: "1x10 stale"}
      - {series: 'up{job="walpost", instance="e:9464"}', values: "1x10 0x90"}
    promql_expr_test:
      - expr: 'count by (alertname, relay, team) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="WalpostAbsent", relay="retired", team="red"}', value: 1}
          - {labels: '{alertname="WalpostAbsent", relay="down"}', value: 1}
          - {labels: '{alertname="WalpostDown", relay="down"}', value: 1}
      - expr: 'count by (alertname, relay) (ALERTS{alertstate="firing"})'
        eval_time: 75m
        exp_samples:
          - {labels: '{alertname="WalpostAbsent", relay="down"}', value: 1}
          - {labels: '{alertname="WalpostDown", relay="down"}', value: 1}

  - name: the share of punctual events includes the first events of a new topic
    interval: 1m
    input_series:
      - *a
      - {series: 'walpost_end_to_end_latency_seconds_count{job="walpost", instance="a:9464", topic="orders"}', values: "0x9 120x20"}
      - {series: 'walpost_end_to_end_latency_seconds_bucket{job="walpost", instance="a:9464", topic="orders", le="5"}', values: "0x9 120x20"}
      - {series: 'walpost_end_to_end_latency_seconds_count{job="walpost", instance="a:9464", topic="late"}', values: "_x20 40x10"}
      - {series: 'walpost_end_to_end_latency_seconds_bucket{job="walpost", instance="a:9464", topic="late", le="5"}', values: "_x20 0x10"}
    promql_expr_test:
      - expr: 'round(100 * walpost:punctual_events:ratio1h)'
        eval_time: 30m
        exp_samples: [{labels: '{job="walpost", relay="shop", slot="walpost", database="db:5432/shop"}', value: 75}]
