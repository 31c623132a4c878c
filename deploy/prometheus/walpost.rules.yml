# Alerts on walpost's own metrics. Each has its section in docs/alerts.md; walpost.rules.test.yml shows when it fires and when not.
#
# The scrape job's name must contain "walpost". `critical` is for waking somebody, `warning` for the next morning, `info` to know.
# Replicas of one outbox may fire the same alert: let Alertmanager group by alertname and job.
# Thresholds that depend on your servers: the 20 GiB of WalpostWalUnbounded and the 10 s of WalpostSlow.
#
# Each runbook_url leads to the page /runbook of a relay. If your browser reaches the relays at another address, or you publish
# docs/alerts.md yourself, replace the part before the `#`.
groups:
  - name: walpost
    rules:
      # --- The slot, and the log that Postgres keeps for it. A standby sees the same slot, and is left out.

      - alert: WalpostSlotLost
        expr: walpost_state{state="lost"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The replication slot of {{ $labels.instance }} is lost: no events are relayed"
          description: >-
            What committed since then is in the outbox table and not in Kafka, and only a person can end this. Delete no rows from the
            table. `walpost recover --dry-run` shows what is missing, `walpost recover` publishes it and goes on.
          runbook: docs/alerts.md#walpostslotlost
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostslotlost'

      - alert: WalpostSlotAtRisk
        expr: walpost_slot_wal_status{status="unreserved"} == 1 unless ignoring (status, state) walpost_state{state="standby"} == 1
        labels: {severity: critical}
        annotations:
          summary: "Postgres is about to give up the replication slot of {{ $labels.instance }}"
          description: >-
            The slot holds more log than max_slot_wal_keep_size allows. The next checkpoint may remove it, in minutes: then the slot is
            lost. Raise the limit now if the disk has room, then look for what holds the relay up.
          runbook: docs/alerts.md#walpostslotatrisk
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostslotatrisk'

      - alert: WalpostWalRoomLow
        expr: >-
          walpost_slot_safe_wal_bytes / (walpost_slot_safe_wal_bytes + walpost_slot_retained_wal_bytes) < 0.25
          unless ignoring (state) walpost_state{state="standby"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the log that Postgres may keep for {{ $labels.instance }} is left"
          description: >-
            At 0 Postgres gives the replication slot up, and events have to be recovered from the table. Something holds the relay up:
            its /readyz says what. More room: max_slot_wal_keep_size.
          runbook: docs/alerts.md#walpostwalroomlow
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostwalroomlow'

      # The value is the time that is left, in seconds. One NaN, as from a relay that has just started, would make the slope NaN.
      # walpost_slot_safe_wal_bytes falls within each WAL segment even for a healthy relay, so the rate comes from the retained WAL.
      # That rises and falls too. It must exceed one segment, and its recent minimum must exceed its earlier maximum.
      - alert: WalpostWalRoomRunsOut
        expr: >-
          walpost_slot_safe_wal_bytes / (deriv((walpost_slot_retained_wal_bytes > -Inf)[15m:1m]) > 0) < 4 * 3600
          and walpost_slot_retained_wal_bytes > 16 * 2^20
          unless min_over_time(walpost_slot_retained_wal_bytes[5m]) <= max_over_time(walpost_slot_retained_wal_bytes[5m] offset 10m)
          unless ignoring (state) walpost_state{state="standby"} == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Postgres gives up the replication slot of {{ $labels.instance }} in {{ $value | humanizeDuration }}, if this goes on"
          description: >-
            The log that is kept for the slot grows, and reaches max_slot_wal_keep_size by then. Something holds the relay up: its /readyz
            says what. More room: max_slot_wal_keep_size.
          runbook: docs/alerts.md#walpostwalroomrunsout
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostwalroomrunsout'

      # Without max_slot_wal_keep_size the room is NaN. A third of the free disk is a good threshold.
      - alert: WalpostWalUnbounded
        expr: >-
          walpost_slot_retained_wal_bytes > 20 * 2^30 unless walpost_slot_safe_wal_bytes > -Inf
          unless ignoring (state) walpost_state{state="standby"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Postgres keeps {{ $value | humanize1024 }}B of log for {{ $labels.instance }}, and nothing bounds it but the disk"
          description: >-
            A full disk stops the application's database. See how much room the disk of Postgres has, then what holds the relay up: its
            /readyz says it.
          runbook: docs/alerts.md#walpostwalunbounded
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostwalunbounded'

      # --- Events do not flow

      # Each outbox by itself, whichever of its replicas answers. What stands still in these states has an alert of its own.
      - alert: WalpostNoLeader
        expr: >-
          max by (cluster, namespace, job, database, slot, shard) (
            (walpost_leader unless ignoring (state) walpost_state{state=~"lost|gap|publication_changed|recovering|stalled"} == 1)
            * ignoring (shard, database, slot) group_left (database, slot) walpost_relay_info
          ) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No relay of {{ $labels.job }} holds the slot {{ $labels.slot }} of {{ $labels.database }}: no events are relayed"
          description: >-
            Relays answer, and none of them streams. /readyz of each says why: Postgres or Kafka cannot be reached, something is missing,
            or another program holds the slot. Postgres keeps the log meanwhile.
          runbook: docs/alerts.md#walpostnoleader
          runbook_url: 'http://{{ with query "walpost_relay_info" }}{{ sortByLabel "instance" . | first | label "instance" }}{{ else }}localhost:9464{{ end }}/runbook#walpostnoleader'

      # After a day without it an outbox counts as retired, and an alert without its name goes on if no relay is left at all.
      - alert: WalpostAbsent
        expr: >-
          (
            group by (cluster, namespace, job, database, slot) (last_over_time(walpost_relay_info[1d]))
            unless group by (cluster, namespace, job, database, slot) (walpost_relay_info)
          )
          or absent_over_time(walpost_relay_info[1d])
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No relay answers{{ with $labels.slot }} for the slot {{ . }} of {{ $labels.database }}{{ end }}: no events are relayed"
          description: >-
            Prometheus gets no metrics from any replica. While none runs Postgres keeps the log, and nobody watches how much. Start one.
          runbook: docs/alerts.md#walpostabsent
          runbook_url: 'http://{{ with query "walpost_relay_info" }}{{ sortByLabel "instance" . | first | label "instance" }}{{ else }}localhost:9464{{ end }}/runbook#walpostabsent'

      - alert: WalpostDown
        expr: up{job=~".*walpost.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The relay {{ $labels.instance }} does not answer"
          description: >-
            It has ended, hangs, or Prometheus cannot reach it. Another replica may do its work; if none does, WalpostNoLeader or
            WalpostAbsent fires as well.
          runbook: docs/alerts.md#walpostdown
          runbook_url: 'http://{{ with query "walpost_relay_info" }}{{ sortByLabel "instance" . | first | label "instance" }}{{ else }}localhost:9464{{ end }}/runbook#walpostdown'

      - alert: WalpostDecisionNeeded
        expr: walpost_state{state=~"gap|publication_changed|stopped"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} stands still ({{ $labels.state }}) until a person decides"
          description: >-
            Going on by itself could lose events. /readyz says what has happened and the one command that ends it. Delete no rows from the
            outbox table until then.
          runbook: docs/alerts.md#walpostdecisionneeded
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostdecisionneeded'

      - alert: WalpostRecovering
        expr: walpost_state{state="recovering"} == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has waited for the end of a recovery for an hour"
          description: >-
            `walpost recover` or `walpost backfill` is still at work, or was cut off. No relay streams until it is done: run it again if
            nobody does.
          runbook: docs/alerts.md#walpostrecovering
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostrecovering'

      # A relay that is `stopped` has its own alert.
      - alert: WalpostStalled
        expr: walpost_oldest_unconfirmed_age_seconds > 300 unless ignoring (state) walpost_state{state="stopped"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "An event has waited {{ $value | humanizeDuration }} for Kafka at {{ $labels.instance }}"
          description: >-
            Kafka has not confirmed it: brokers are away, a topic refuses, or a backlog is being worked off. /readyz names the topic and
            the error. Nothing is lost while Postgres keeps the log.
          runbook: docs/alerts.md#walpoststalled
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpoststalled'

      - alert: WalpostPostgresSilent
        expr: walpost_state{state="stalled"} == 1 unless ignoring (state) walpost_oldest_unconfirmed_age_seconds > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Postgres sends nothing to {{ $labels.instance }}, though it should"
          description: >-
            The connection stands and no events come: the walsender hangs, waits for a standby, or fails at the same place again and
            again. /readyz says which, and what to do.
          runbook: docs/alerts.md#walpostpostgressilent
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostpostgressilent'

      # --- Some events do not arrive, or late

      - alert: WalpostParked
        expr: walpost_parked_messages > 0 and walpost_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} events are parked at {{ $labels.instance }} and wait for a decision"
          description: >-
            They could not be sent as they are, or come after one of the same key that could not. Other keys go on. `walpost parked list`
            shows the reasons.
          runbook: docs/alerts.md#walpostparked
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostparked'

      - alert: WalpostMessagesFail
        expr: >-
          sum without (reason) (rate(walpost_messages_failed_total[15m]))
          / (sum without (reason) (rate(walpost_messages_failed_total[15m])) + rate(walpost_messages_published_total[15m]))
          > 0.01
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the events at {{ $labels.instance }} cannot be sent as they are"
          description: >-
            They are too large, have no key, or name a topic that cannot be. The log names each, and `on_poison` says what becomes of them.
            A release of the application is the usual cause.
          runbook: docs/alerts.md#walpostmessagesfail
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostmessagesfail'

      - alert: WalpostSlow
        expr: >-
          histogram_quantile(0.99, sum without (topic) (rate(walpost_end_to_end_latency_seconds_bucket[5m]))) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1 % of the events at {{ $labels.instance }} take longer than {{ $value | humanizeDuration }} to Kafka"
          description: >-
            From commit to Kafka's confirmation, for ten minutes now. Events arrive, but late.
          runbook: docs/alerts.md#walpostslow
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostslow'

      - alert: WalpostUnsteady
        expr: sum without (reason) (increase(walpost_retries_total[15m])) > 15
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} starts over with {{ $labels.target }} again and again"
          description: >-
            {{ $value | humanize }} times within 15 minutes. Each time events wait, and some may repeat. The reasons are in the log, and in
            the label `reason` of walpost_retries_total.
          runbook: docs/alerts.md#walpostunsteady
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostunsteady'

      # --- Around it

      # With nothing unconfirmed, so that there is something to record.
      - alert: WalpostPositionNotRecorded
        expr: >-
          walpost_confirmed_flush_age_seconds > 300 and walpost_leader == 1
          unless walpost_oldest_unconfirmed_age_seconds > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has recorded no position for {{ $value | humanizeDuration }}"
          description: >-
            Events flow, but walpost.checkpoint cannot be written. A restart now would end in the state `gap`. The log says why it cannot.
          runbook: docs/alerts.md#walpostpositionnotrecorded
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostpositionnotrecorded'

      # The replica that deletes need not be the one that streams. Rows are an estimate, which Postgres renews after a tenth more.
      - alert: WalpostOutboxNotPruned
        expr: >-
          time() - max by (cluster, namespace, job, database, slot) (
            walpost_last_prune_timestamp_seconds * ignoring (database, slot) group_left (database, slot) walpost_relay_info
          ) > 2 * 3600
          and max by (cluster, namespace, job, database, slot) (
            (walpost_outbox_rows > min_over_time(walpost_outbox_rows[1w]))
            * ignoring (shard, database, slot) group_left (database, slot) walpost_relay_info
          )
        labels: {severity: warning}
        annotations:
          summary: "The outbox of {{ $labels.slot }} at {{ $labels.database }} grows: nothing was deleted for {{ $value | humanizeDuration }}"
          description: >-
            The settings ask the relay to delete published rows, and it cannot: usually it lacks the right. Events flow all the same.
          runbook: docs/alerts.md#walpostoutboxnotpruned
          runbook_url: 'http://{{ with query "walpost_relay_info" }}{{ sortByLabel "instance" . | first | label "instance" }}{{ else }}localhost:9464{{ end }}/runbook#walpostoutboxnotpruned'

      - alert: WalpostCleanupFailing
        expr: >-
          max by (cluster, namespace, job, database, slot) (
            (walpost_cleanup_failing == 1) * ignoring (database, slot) group_left (database, slot) walpost_relay_info
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Published rows of {{ $labels.slot }} at {{ $labels.database }} are not marked or deleted"
          description: >-
            The settings ask the relay to mark or delete published rows, and every attempt fails. Events are still published.
          runbook: docs/alerts.md#walpostcleanupfailing
          runbook_url: 'http://{{ with query "walpost_relay_info" }}{{ sortByLabel "instance" . | first | label "instance" }}{{ else }}localhost:9464{{ end }}/runbook#walpostcleanupfailing'

      # Those that are short-lived are renewed late by design, so a share of their time counts, too.
      - alert: WalpostCertificateEnds
        expr: >-
          walpost_certificate_not_after_timestamp_seconds - time() < 7 * 86400
          and walpost_certificate_not_after_timestamp_seconds - time()
          < 0.2 * (walpost_certificate_not_after_timestamp_seconds - walpost_certificate_not_before_timestamp_seconds)
        labels: {severity: warning}
        annotations:
          summary: "The certificate that {{ $labels.instance }} shows to {{ $labels.shown_to }} ends in {{ $value | humanizeDuration }}"
          description: >-
            It should have been renewed by now. When it has ended, no new connection to that end is let in.
          runbook: docs/alerts.md#walpostcertificateends
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostcertificateends'

      - alert: WalpostClockSkew
        expr: abs(walpost_clock_skew_seconds) > 1
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "The clocks of {{ $labels.instance }} and its database differ by {{ $value | humanizeDuration }}"
          description: >-
            Latencies from commit to Kafka are wrong by as much. Nothing else depends on it.
          runbook: docs/alerts.md#walpostclockskew
          runbook_url: 'http://{{ $labels.instance }}/runbook#walpostclockskew'
