# Alert rules for walpost. docs/alerts.md has a section for each alert, and walpost.rules.test.yml tests when it fires.
#
# Every alert has the labels `relay`, which is the setting `name`, `database` and `slot`. It also keeps the labels of
# the scrape target, such as `team`.
#
# The name of the scrape job must contain "walpost". A `critical` alert should page the operator on call, a `warning`
# can wait until the next working day, and `info` needs no immediate action. Several replicas can fire the same alert,
# so let Alertmanager group by alertname, relay and database. Adjust two thresholds to your servers: 20 GiB in
# WalpostWalUnbounded and 10 seconds in WalpostSlow.
#
# Each runbook_url points to the page /runbook of a relay. If your browser reaches the relays at another address, or if
# you publish docs/alerts.md yourself, replace the part before the `#`.
#
# Grafana Mimir accepts at most 20 rules in a group by default.
groups:
  - name: walpost-series
    rules:
      # The alerts take their labels from this series. It has exactly one identity for each target, even if the target
      # is down or has been renamed.
      - record: walpost:relay_info:latest
        expr: >-
          topk without (relay, database, slot) (
            1, walpost_relay_info or ignoring (relay, database, slot) last_over_time(walpost_relay_info[1d])
          )

      # The topics are added up first, because `rate` would miss the first events of a new topic. An event is punctual
      # if Kafka acknowledges it within five seconds of its commit. Any other bound of the histogram works too.
      - record: walpost:events:total
        expr: sum without (topic) (walpost_end_to_end_latency_seconds_count)

      - record: walpost:punctual_events:total
        expr: sum without (topic, le) (walpost_end_to_end_latency_seconds_bucket{le=~"5|5.0"})

      - record: walpost:events:rate5m
        expr: >-
          sum without (instance, pod, shard) (
            rate(walpost:events:total[5m])
            * ignoring (shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
          )

      - record: walpost:punctual_events:rate5m
        expr: >-
          sum without (instance, pod, shard) (
            rate(walpost:punctual_events:total[5m])
            * ignoring (shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
          )

      - record: walpost:punctual_events:ratio1h
        expr: sum_over_time(walpost:punctual_events:rate5m[1h]) / (sum_over_time(walpost:events:rate5m[1h]) > 0)

  - name: walpost-availability
    rules:
      # --- The slot and its retained WAL. Standbys report the same slot, so the WAL alerts exclude them.

      - alert: WalpostSlotLost
        expr: >-
          (walpost_state{state="lost"} == 1)
          * ignoring (shard, state, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The replication slot of {{ $labels.relay }} ({{ $labels.database }}) is lost, and no events are published"
          description: >-
            Events that were committed since the loss are in the outbox table but not in Kafka. Do not delete rows from
            the table. Run `walpost recover --dry-run` to see what is missing, and then `walpost recover` to publish it.
            The relay's /readyz says why it does not recover by itself.
          runbook: docs/alerts.md#walpostslotlost
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostslotlost'

      - alert: WalpostSlotAtRisk
        expr: >-
          (walpost_slot_wal_status{status="unreserved"} == 1 unless ignoring (status, state) walpost_state{state="standby"} == 1)
          * ignoring (shard, status, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        labels: {severity: critical}
        annotations:
          summary: "Postgres is about to invalidate the replication slot of {{ $labels.relay }} ({{ $labels.database }})"
          description: >-
            The slot retains more WAL than max_slot_wal_keep_size allows, so the next Postgres checkpoint may invalidate
            it within minutes. Raise the limit now if the disk has free space, and then find out why the relay is
            behind.
          runbook: docs/alerts.md#walpostslotatrisk
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostslotatrisk'

      - alert: WalpostWalRoomLow
        expr: >-
          (
            walpost_slot_safe_wal_bytes / (walpost_slot_safe_wal_bytes + walpost_slot_retained_wal_bytes) < 0.25
            unless ignoring (state) walpost_state{state="standby"} == 1
          )
          * ignoring (shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The slot of {{ $labels.relay }} ({{ $labels.database }}) has {{ $value | humanizePercentage }} of its WAL limit left"
          description: >-
            When the limit is reached, Postgres invalidates the slot, and events must be recovered from the table. Check
            the relay's /readyz to see why it is behind. To gain time, raise max_slot_wal_keep_size.
          runbook: docs/alerts.md#walpostwalroomlow
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostwalroomlow'

      # The value is the remaining time in seconds. NaN samples, as from a relay that has just started, are removed
      # because they would make the slope NaN. The rate comes from the retained WAL, because walpost_slot_safe_wal_bytes
      # falls within each WAL segment even for a healthy relay. The retained WAL fluctuates too, so it must exceed one
      # segment, and its recent minimum must exceed its earlier maximum.
      - alert: WalpostWalRoomRunsOut
        expr: >-
          (
            walpost_slot_safe_wal_bytes / (deriv((walpost_slot_retained_wal_bytes > -Inf)[15m:1m]) > 0) < 4 * 3600
            and walpost_slot_retained_wal_bytes > 16 * 2^20
            unless min_over_time(walpost_slot_retained_wal_bytes[5m]) <= max_over_time(walpost_slot_retained_wal_bytes[5m] offset 10m)
            unless ignoring (state) walpost_state{state="standby"} == 1
          )
          * ignoring (shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The slot of {{ $labels.relay }} ({{ $labels.database }}) will reach its WAL limit in {{ $value | humanizeDuration }}"
          description: >-
            The WAL that the slot retains is growing, and Postgres invalidates the slot when it reaches
            max_slot_wal_keep_size. Check the relay's /readyz to see why it is behind. To gain time, raise the limit.
          runbook: docs/alerts.md#walpostwalroomrunsout
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostwalroomrunsout'

      # Without max_slot_wal_keep_size, walpost_slot_safe_wal_bytes is NaN. A good threshold is a third of the free disk
      # space.
      - alert: WalpostWalUnbounded
        expr: >-
          (
            walpost_slot_retained_wal_bytes > 20 * 2^30 unless walpost_slot_safe_wal_bytes > -Inf
            unless ignoring (state) walpost_state{state="standby"} == 1
          )
          * ignoring (shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The slot of {{ $labels.relay }} ({{ $labels.database }}) retains {{ $value | humanize1024 }}B of WAL and has no limit"
          description: >-
            If the WAL fills the disk, the application's database stops. Check the free space on the Postgres server,
            and then check the relay's /readyz to see why it is behind.
          runbook: docs/alerts.md#walpostwalunbounded
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostwalunbounded'

      # --- No events are published.

      # The rule is evaluated for each outbox, across its replicas. The excluded states have their own alerts.
      # While one replica recovers the slot, the others may be standbys.
      - alert: WalpostNoLeader
        expr: >-
          max without (instance, pod) (
            (walpost_leader == 0 unless ignoring (state) walpost_state{state=~"lost|gap|publication_changed|recovering|stalled"} == 1)
            * ignoring (shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
          )
          unless on (cluster, namespace, job, database, slot, shard) (
            (walpost_leader == 1 or walpost_state{state="recovering"} == 1)
            * ignoring (shard, state, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
          )
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No relay of {{ $labels.relay }} ({{ $labels.database }}) holds the slot {{ $labels.slot }}"
          description: >-
            The relays are running, but none of them is publishing events, and Postgres is retaining WAL. Check /readyz
            on each relay. The usual causes are an unreachable server, a missing database object, or another program
            that holds the slot.
          runbook: docs/alerts.md#walpostnoleader
          runbook_url: 'http://{{ with query "walpost_relay_info" }}{{ sortByLabel "instance" . | first | label "instance" }}{{ else }}localhost:9464{{ end }}/runbook#walpostnoleader'

      # Unlike WalpostNoLeader, this fires for a standby beside a healthy leader, because it could not take over.
      - alert: WalpostCannotStart
        expr: >-
          (walpost_state{state="starting"} == 1)
          * ignoring (shard, state, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The relay {{ $labels.instance }} of {{ $labels.relay }} ({{ $labels.database }}) cannot start"
          description: >-
            This relay neither publishes nor stands by, so it cannot replace a leader that fails. Its /readyz gives the
            cause and the remedy.
          runbook: docs/alerts.md#walpostcannotstart
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostcannotstart'

      # An outbox counts as retired an hour after its targets have left the scrape configuration. It has only moved if
      # a relay of the same job has its name, unless that is the default. If no relay remains at all, the alert continues
      # to fire without the labels of an outbox.
      - alert: WalpostAbsent
        expr: >-
          max without (instance, pod) (
            (walpost:relay_info:latest and ignoring (relay, database, slot) up == 0)
            or (
              walpost:relay_info:latest and last_over_time(walpost_relay_info[1h])
              unless on (cluster, namespace, job, relay) walpost_relay_info{relay!~"walpost|"}
            )
          )
          unless on (cluster, namespace, job, database, slot) walpost_relay_info
          or (absent_over_time(walpost_relay_info[1h]) unless on () (walpost:relay_info:latest and ignoring (relay, database, slot) up == 0))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: >-
            No relay is reachable{{ with $labels.database }} for {{ $labels.relay }} ({{ . }}){{ end }}
          description: >-
            Prometheus receives no metrics from any replica. While no relay is running, no events are published, and
            Postgres retains WAL without any alert on its size. Start a relay.
          runbook: docs/alerts.md#walpostabsent
          runbook_url: 'http://{{ with query "walpost_relay_info" }}{{ sortByLabel "instance" . | first | label "instance" }}{{ else }}localhost:9464{{ end }}/runbook#walpostabsent'

      - alert: WalpostDown
        expr: >-
          (up{job=~".*walpost.*"} == 0) * ignoring (relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
          or ignoring (relay, database, slot) up{job=~".*walpost.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The relay {{ $labels.instance }}{{ with $labels.relay }} of {{ . }} ({{ $labels.database }}){{ end }} is not responding"
          description: >-
            The process has exited or hangs, or Prometheus cannot reach it. Another replica may have taken over. If none
            has, WalpostNoLeader or WalpostAbsent also fires.
          runbook: docs/alerts.md#walpostdown
          runbook_url: 'http://{{ with query "walpost_relay_info" }}{{ sortByLabel "instance" . | first | label "instance" }}{{ else }}localhost:9464{{ end }}/runbook#walpostdown'

      - alert: WalpostDecisionNeeded
        expr: >-
          (walpost_state{state=~"gap|publication_changed|stopped"} == 1)
          * ignoring (shard, state, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.relay }} ({{ $labels.database }}) is blocked in the state {{ $labels.state }} and needs an operator"
          description: >-
            The relay has stopped publishing because continuing could lose events. Its /readyz gives the cause and the
            command that resolves it. Do not delete rows from the outbox table until then.
          runbook: docs/alerts.md#walpostdecisionneeded
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostdecisionneeded'

      - alert: WalpostRecovering
        expr: >-
          (walpost_state{state="recovering"} == 1)
          * ignoring (shard, state, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.relay }} ({{ $labels.database }}) has been waiting an hour for a recovery to finish"
          description: >-
            An automatic recovery, `walpost recover` or `walpost backfill` is still running or was interrupted. No relay
            streams until it has finished. If a command is no longer running, run it again.
          runbook: docs/alerts.md#walpostrecovering
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostrecovering'

      # A recovery counts as blocked while no replica publishes a row. The rows that a command publishes are not counted.
      - alert: WalpostRecoveryStuck
        expr: >-
          max without (instance, pod) (
            (walpost_state{state="recovering"} == 1)
            * ignoring (shard, state, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
          )
          unless on (cluster, namespace, job, database, slot, shard) (
            (
              rate(walpost_messages_published_total[2m]) > 0
              unless ignoring (state) (walpost_state{state="recovering"} offset 2h == 1 and min_over_time(walpost_state{state="recovering"}[2h]) == 1)
            )
            * ignoring (shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
          )
        for: 150s
        labels: {severity: critical}
        annotations:
          summary: "A recovery has kept {{ $labels.relay }} ({{ $labels.database }}) from publishing new events"
          description: >-
            No new events are published until the recovery has finished, and it is blocked or has lasted two hours. The
            usual cause is an open transaction in any database of the server. Check /readyz on each replica.
          runbook: docs/alerts.md#walpostrecoverystuck
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostrecoverystuck'

      # WalpostDecisionNeeded covers the state `stopped`, and WalpostRecoveryStuck the state `recovering`.
      - alert: WalpostStalled
        expr: >-
          (walpost_oldest_unconfirmed_age_seconds > 300 unless ignoring (state) walpost_state{state=~"stopped|recovering"} == 1)
          * ignoring (shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "An event of {{ $labels.relay }} ({{ $labels.database }}) has been waiting {{ $value | humanizeDuration }} to reach Kafka"
          description: >-
            Brokers are unavailable, a topic rejects records, Postgres is decoding a large transaction, or the relay is
            draining a backlog. The relay's /readyz names the cause. No event is lost as long as Postgres retains the
            WAL.
          runbook: docs/alerts.md#walpoststalled
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpoststalled'

      - alert: WalpostPostgresSilent
        expr: >-
          (walpost_state{state="stalled"} == 1 unless ignoring (state) walpost_oldest_unconfirmed_age_seconds > 0)
          * ignoring (shard, state, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Postgres has stopped sending changes to {{ $labels.relay }} ({{ $labels.database }})"
          description: >-
            No events arrive because the walsender hangs, waits for a standby, or repeatedly fails at the same position,
            or because a committed transaction is not yet visible. The relay's /readyz gives the cause and the remedy.
          runbook: docs/alerts.md#walpostpostgressilent
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostpostgressilent'

  - name: walpost-delivery
    rules:
      # --- Some events fail or are late.

      # WalpostStalled takes over after five minutes, and WalpostRecovering after an hour.
      - alert: WalpostEventsLate
        expr: >-
          (
            (walpost_oldest_unconfirmed_age_seconds > 60 <= 360 unless ignoring (state) walpost_state{state=~"stopped|recovering"} == 1)
            or (
              walpost_state{state="recovering"} == 1 and walpost_state{state="recovering"} offset 1m == 1
              unless walpost_state{state="recovering"} offset 1h == 1
            )
          )
          * ignoring (shard, state, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        labels: {severity: warning}
        annotations:
          summary: "Events of {{ $labels.relay }} ({{ $labels.database }}) have been waiting for more than a minute"
          description: >-
            The relay's /readyz names the cause. Such a delay often ends by itself, and another alert follows if it does
            not.
          runbook: docs/alerts.md#walposteventslate
          runbook_url: 'http://{{ $labels.instance }}/runbook#walposteventslate'

      - alert: WalpostParked
        expr: >-
          (walpost_parked_messages > 0 and walpost_leader == 1)
          * ignoring (shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} events of {{ $labels.relay }} ({{ $labels.database }}) are parked"
          description: >-
            These events could not be sent, or are waiting behind such an event with the same key. Other keys are
            normally not affected. Run `walpost parked list` to see the reasons, and then retry or discard the events.
          runbook: docs/alerts.md#walpostparked
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostparked'

      - alert: WalpostMessagesFail
        expr: >-
          (
            sum without (reason) (rate(walpost_messages_failed_total[15m]))
            / (sum without (reason) (rate(walpost_messages_failed_total[15m])) + rate(walpost_messages_published_total[15m]))
            > 0.01
          )
          * ignoring (shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the events of {{ $labels.relay }} ({{ $labels.database }}) cannot be sent"
          description: >-
            The events are too large, lack a key, or have an invalid topic name, for example. The relay logs each of
            them and handles it according to `on_poison`. The usual cause is a new release of the application.
          runbook: docs/alerts.md#walpostmessagesfail
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostmessagesfail'

      - alert: WalpostKafkaLostRecords
        expr: >-
          (increase(walpost_kafka_records_lost_total[1h]) > 0)
          * ignoring (shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        labels: {severity: critical}
        annotations:
          summary: "Kafka has lost records that it had acknowledged to {{ $labels.relay }} ({{ $labels.database }})"
          description: >-
            A topic was recreated, or a broker without these records became a partition's leader. The relay's log
            names the rows, and the `walpost replay` command that publishes them again before cleanup deletes them.
          runbook: docs/alerts.md#walpostkafkalostrecords
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostkafkalostrecords'

      - alert: WalpostSlow
        expr: >-
          (histogram_quantile(0.99, sum without (topic) (rate(walpost_end_to_end_latency_seconds_bucket[5m]))) > 10)
          * ignoring (shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The 99th percentile latency of {{ $labels.relay }} ({{ $labels.database }}) is {{ $value | humanizeDuration }}"
          description: >-
            Events are being published, but the time from their commit to Kafka's acknowledgement has been high for ten
            minutes.
          runbook: docs/alerts.md#walpostslow
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostslow'

      - alert: WalpostUnsteady
        expr: >-
          (sum without (reason) (increase(walpost_retries_total[15m])) > 15)
          * ignoring (shard, target, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.relay }} ({{ $labels.database }}) repeatedly reconnects to {{ $labels.target }}"
          description: >-
            The relay has reconnected {{ $value | humanize }} times in 15 minutes. Each reconnection delays events and
            can cause duplicates. The causes are in the relay's log and in the label `reason` of walpost_retries_total.
          runbook: docs/alerts.md#walpostunsteady
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostunsteady'

      # --- Failovers. A new process can count before its first scrape, which `increase` does not see.

      - alert: WalpostPhantoms
        expr: >-
          (
            increase(walpost_phantom_records_total[1h]) > 0
            or (walpost_phantom_records_total > 0 and ignoring (shard) time() - process_start_time_seconds < 3600)
          )
          * ignoring (shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.relay }} ({{ $labels.database }}) has found events in Kafka that Postgres lost in a failover"
          description: >-
            Consumers have received events whose transactions never reached the new primary. Publishing continues. Run
            `walpost phantoms` to list the events, and then repeat their transactions or undo their effects.
          runbook: docs/alerts.md#walpostphantoms
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostphantoms'

      - alert: WalpostAutoRecovered
        expr: >-
          (
            increase(walpost_auto_recoveries_total[1h]) > 0
            or (walpost_auto_recoveries_total > 0 and ignoring (shard, cause) time() - process_start_time_seconds < 3600)
          )
          * ignoring (shard, cause, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.relay }} ({{ $labels.database }}) has recovered its slot automatically (cause: {{ $labels.cause }})"
          description: >-
            The relay has published the missing rows from the table, and has created a new slot. Consumers may have
            received duplicates. Unless the cause is a failover, find out why the slot was lost.
          runbook: docs/alerts.md#walpostautorecovered
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostautorecovered'

  - name: walpost-maintenance
    rules:
      # --- Checkpoint, cleanup, certificates and clocks.

      # The rule excludes a relay that is waiting for Kafka, because it has no new position to record.
      - alert: WalpostPositionNotRecorded
        expr: >-
          (
            walpost_confirmed_flush_age_seconds > 300 and walpost_leader == 1
            unless walpost_oldest_unconfirmed_age_seconds > 60
          )
          * ignoring (shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.relay }} ({{ $labels.database }}) has not written its checkpoint for {{ $value | humanizeDuration }}"
          description: >-
            Events are being published, but the relay cannot write to walpost.checkpoint. If it restarted now, it would
            stop in the state `gap`. The relay's log gives the cause.
          runbook: docs/alerts.md#walpostpositionnotrecorded
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostpositionnotrecorded'

      # The replica that deletes rows need not be the leader. The row count is an estimate, which Postgres updates after
      # about a tenth of the rows have changed.
      - alert: WalpostOutboxNotPruned
        expr: >-
          min without (instance, pod) (
            (time() - walpost_last_prune_timestamp_seconds > 2 * 3600)
            * ignoring (relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
          )
          unless on (cluster, namespace, job, database, slot) (
            (time() - walpost_last_prune_timestamp_seconds <= 2 * 3600)
            * ignoring (relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
          )
          and on (cluster, namespace, job, database, slot) (
            (walpost_outbox_rows > min_over_time(walpost_outbox_rows[1w]))
            * ignoring (shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
          )
        labels: {severity: warning}
        annotations:
          summary: >-
            The outbox of {{ $labels.relay }} ({{ $labels.database }}) has not been pruned for
            {{ $value | humanizeDuration }}
          description: >-
            The table is growing, although the relay is configured to delete published rows. The usual cause is a
            missing privilege. Events are still being published.
          runbook: docs/alerts.md#walpostoutboxnotpruned
          runbook_url: 'http://{{ with query "walpost_relay_info" }}{{ sortByLabel "instance" . | first | label "instance" }}{{ else }}localhost:9464{{ end }}/runbook#walpostoutboxnotpruned'

      - alert: WalpostCleanupFailing
        expr: >-
          max without (instance, pod) (
            (walpost_cleanup_failing == 1)
            * ignoring (relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Cleanup of the outbox of {{ $labels.relay }} ({{ $labels.database }}) is failing"
          description: >-
            The relay is configured to mark or delete published rows, but every attempt fails, or the table rejects some
            rows. Events are still being published.
          runbook: docs/alerts.md#walpostcleanupfailing
          runbook_url: 'http://{{ with query "walpost_relay_info" }}{{ sortByLabel "instance" . | first | label "instance" }}{{ else }}localhost:9464{{ end }}/runbook#walpostcleanupfailing'

      - alert: WalpostPartitionsRunOut
        expr: >-
          min without (instance, pod) (
            (walpost_partitions_end_timestamp_seconds < time() + 3 * 86400)
            * ignoring (relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Inserts into the outbox of {{ $labels.relay }} ({{ $labels.database }}) will fail from {{ $value | humanizeTimestamp }}"
          description: >-
            The partitions of the outbox are running out, and the application's transactions will then fail. If walpost
            has created them, run `walpost setup` as the owner of the table.
          runbook: docs/alerts.md#walpostpartitionsrunout
          runbook_url: 'http://{{ with query "walpost_relay_info" }}{{ sortByLabel "instance" . | first | label "instance" }}{{ else }}localhost:9464{{ end }}/runbook#walpostpartitionsrunout'

      - alert: WalpostRingStalled
        expr: >-
          max without (instance, pod, name, shard) (
            (walpost_warning{name="ring_stalled"} == 1)
            * ignoring (name, shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A ring of partitions of {{ $labels.relay }} ({{ $labels.database }}) has stopped turning or emptying"
          description: >-
            The outbox keeps its rows for longer than configured, so it grows. Events are still being published. Run
            `walpost status` to see the cause.
          runbook: docs/alerts.md#walpostringstalled
          runbook_url: 'http://{{ with query "walpost_relay_info" }}{{ sortByLabel "instance" . | first | label "instance" }}{{ else }}localhost:9464{{ end }}/runbook#walpostringstalled'

      - alert: WalpostAddedPartitions
        expr: >-
          max without (instance, pod, name, shard) (
            (walpost_warning{name="added_partitions"} == 1)
            * ignoring (name, shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A topic of {{ $labels.relay }} ({{ $labels.database }}) has partitions that receive no keyed events"
          description: >-
            Partitions were added, and each key stays in its former partition so that its events stay in order. When the
            consumers have caught up, run `walpost setup --accept-partitions`. The relay can keep running.
          runbook: docs/alerts.md#walpostaddedpartitions
          runbook_url: 'http://{{ with query "walpost_relay_info" }}{{ sortByLabel "instance" . | first | label "instance" }}{{ else }}localhost:9464{{ end }}/runbook#walpostaddedpartitions'

      - alert: WalpostSingleReplica
        expr: >-
          max without (instance, pod, name, shard) (
            (walpost_warning{name="single_replica"} == 1)
            * ignoring (name, shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A topic of {{ $labels.relay }} ({{ $labels.database }}) has a single replica"
          description: >-
            Events are still being published, but the failure of one disk would lose them. Run `walpost status` to see the
            topics, and give them more replicas.
          runbook: docs/alerts.md#walpostsinglereplica
          runbook_url: 'http://{{ with query "walpost_relay_info" }}{{ sortByLabel "instance" . | first | label "instance" }}{{ else }}localhost:9464{{ end }}/runbook#walpostsinglereplica'

      - alert: WalpostUnmergedUpdates
        expr: >-
          max without (instance, pod, name, shard) (
            max without (name) (walpost_warning{name=~"unmerged_update|unreported_updates"} == 1)
            * ignoring (name, shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.relay }} ({{ $labels.database }}) may publish rows without their last update"
          description: >-
            A row may have reached Kafka as it was inserted, although its own transaction has updated it. Run
            `walpost status` to see the cause.
          runbook: docs/alerts.md#walpostunmergedupdates
          runbook_url: 'http://{{ with query "walpost_relay_info" }}{{ sortByLabel "instance" . | first | label "instance" }}{{ else }}localhost:9464{{ end }}/runbook#walpostunmergedupdates'

      - alert: WalpostOldRelayRunning
        expr: >-
          max without (instance, pod, name, shard) (
            (walpost_warning{name="polling_relay"} == 1 or walpost_connectors_restarted > 0)
            * ignoring (name, shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Another relay seems to publish the outbox of {{ $labels.relay }} ({{ $labels.database }})"
          description: >-
            The polling relay or the connector that walpost has replaced is running again, so events are published
            twice. Stop it.
          runbook: docs/alerts.md#walpostoldrelayrunning
          runbook_url: 'http://{{ with query "walpost_relay_info" }}{{ sortByLabel "instance" . | first | label "instance" }}{{ else }}localhost:9464{{ end }}/runbook#walpostoldrelayrunning'

      - alert: WalpostScheduledRowsLate
        expr: >-
          max without (instance, pod, name, shard) (
            (walpost_warning{name="scheduled_rows"} == 1)
            * ignoring (name, shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Scheduled events are late for {{ $labels.relay }} ({{ $labels.database }})"
          description: >-
            Due rows remain in the table of scheduled events, because the outbox rejects them or the relay cannot move
            them. Run `walpost doctor` to see the cause.
          runbook: docs/alerts.md#walpostscheduledrowslate
          runbook_url: 'http://{{ with query "walpost_relay_info" }}{{ sortByLabel "instance" . | first | label "instance" }}{{ else }}localhost:9464{{ end }}/runbook#walpostscheduledrowslate'

      # Short-lived certificates are renewed late by design, so less than a fifth of the lifetime must remain too.
      - alert: WalpostCertificateEnds
        expr: >-
          (
            walpost_certificate_not_after_timestamp_seconds - time() < 7 * 86400
            and walpost_certificate_not_after_timestamp_seconds - time()
            < 0.2 * (walpost_certificate_not_after_timestamp_seconds - walpost_certificate_not_before_timestamp_seconds)
          )
          * ignoring (shard, shown_to, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        labels: {severity: warning}
        annotations:
          summary: >-
            The certificate that {{ $labels.relay }} ({{ $labels.database }}) presents to {{ $labels.shown_to }} expires in
            {{ $value | humanizeDuration }}
          description: >-
            The certificate should have been renewed by now. After it expires, new connections that use it will fail.
          runbook: docs/alerts.md#walpostcertificateends
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostcertificateends'

      - alert: WalpostClockSkew
        expr: >-
          (abs(walpost_clock_skew_seconds) > 1)
          * ignoring (shard, relay, database, slot) group_left (relay, database, slot) walpost:relay_info:latest
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "The clocks of {{ $labels.relay }} ({{ $labels.database }}) and its database differ by {{ $value | humanizeDuration }}"
          description: >-
            The reported latencies from commit to Kafka are wrong by the same amount. If the relay's clock is wrong,
            Kafka may also reject the timestamps of its records.
          runbook: docs/alerts.md#walpostclockskew
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostclockskew'
