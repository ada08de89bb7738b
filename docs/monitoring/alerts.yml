# Alerts for Prometheus. `group` is the Raft group. All servers of a cluster have the same `job`.
# docs/guide/monitoring.md says what to do about each alert.
#
# The names are those of `metrics-exporter-prometheus` with its default settings. With
# `with_recommended_naming(true)`, the names of counters end in `_total`, and the alerts that use them never fire.
groups:
  - name: kontiki
    rules:
      # The last known number of members is used while all servers are down.
      - record: raft:members
        expr: max by (job, group) (raft_peers) or max by (job, group) (last_over_time(raft_peers[1h]))
      - record: raft:ready_members
        expr: sum by (job, group) (raft_isReady) or 0 * raft:members
      # No other alert fires without metrics. Add `{job="..."}` if there are several clusters.
      - alert: RaftMetricsMissing
        expr: absent(raft_peers)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "No server exports the metrics of kontiki, so the other alerts cannot fire."
      - alert: RaftServerSilent
        expr: max by (job, group, peer) (raft_peer_isSilent) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.peer }} does not respond to another server of {{ $labels.job }}."
      - alert: RaftServerMissing
        expr: raft:members > raft:ready_members
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A server of {{ $labels.job }} cannot serve requests. `kontiki status` shows which one."
      - alert: RaftUnavailable
        expr: raft:ready_members <= raft:members / 2
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Half of the servers of {{ $labels.job }} or more cannot serve requests."
      - alert: RaftManyElections
        expr: sum by (job, group) (increase(raft_state_leader{group!="all"}[1h])) > 5
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }} often changes its leader. The network or a disk is too slow."
      - alert: RaftSlowCommits
        expr: rate(raft_commitTime_sum[5m]) / rate(raft_commitTime_count[5m]) > 100
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Commands of {{ $labels.job }} need {{ $value | humanize }} ms until a quorum has stored them."
      - alert: RaftServerBehind
        expr: max by (job, group) (raft_commitIndex) - on (job, group) group_right () raft_appliedIndex > 10000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} has not applied {{ $value | humanize }} log entries yet."
      - alert: RaftSnapshotsFail
        expr: increase(raft_snapshots_failed[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} cannot write or read snapshots, so its log grows."
      - alert: RaftNoSnapshot
        expr: raft_snapshots_areFailing == 1
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node }} cannot take snapshots. When its log is full, the cluster rejects commands."
      - alert: RaftDiskSlow
        expr: rate(raft_log_write_sum[5m]) / rate(raft_log_write_count[5m]) > 100
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.node }} needs {{ $value | humanize }} ms for a write to the log."
      - alert: RaftDiskStalled
        expr: raft_disk_isStalled == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.node }} does not respond."
      - alert: RaftDiskLow
        expr: raft_disk_isLow == 1
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.node }} is nearly full. Enlarge it before commands are rejected. See docs/guide/full_disk.md."
      - alert: RaftDiskFull
        expr: raft_disk_isFull == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.node }} is full, so it stores no commands. See docs/guide/full_disk.md."
      - alert: RaftCorruptionFound
        expr: increase(raft_scrub_corruptFiles[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} has found a corrupt file. Its disk may be failing."
      - alert: RaftCorruptionNotHealed
        expr: raft_scrub_isCorrupt == 1 or raft_groups_corrupt > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.node }} cannot replace a corrupt file, and may be unable to restart."
      - alert: RaftLostDiskNotReplaced
        expr: raft_lostDisks_waiting + raft_lostDisks_isVacant > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} knows a server that has lost its disk and does not vote again. Run `kontiki status`."
      - alert: RaftWitnessNotReady
        expr: raft_witness_isNotReady == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} is degraded, or cannot use its witness. Run `kontiki status`."
      - alert: RaftStateMachineStalled
        expr: raft_fsm_isStalled == 1
        labels: { severity: critical }
        annotations:
          summary: "The state machine of {{ $labels.node }} does not return from a command."
      - alert: RaftOverloaded
        expr: raft_isOverloaded == 1 or raft_groups_overloaded > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Commands arrive faster than {{ $labels.node }} applies them, so they wait or are rejected."
      - alert: RaftMigrationFailed
        expr: raft_migration_hasFailed == 1
        labels: { severity: warning }
        annotations:
          summary: "A migration has failed on {{ $labels.node }}. Run `kontiki status`."
      - alert: RaftStatesDiffer
        expr: raft_states_areDifferent == 1 or raft_groups_different > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The servers of {{ $labels.job }} have different states. Run `kontiki compare`."
      - alert: RaftStatesHaveDiffered
        expr: increase(raft_states_different[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A comparison has found different states in {{ $labels.job }}. Find the cause."
      - alert: RaftForeignMessages
        expr: >-
          increase(raft_messages_misdirected[10m]) + increase(raft_messages_malformed[10m])
          + increase(raft_joins_rejected[10m]) + increase(raft_requests_rejected[10m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} receives messages from wrong or unknown servers."
      - alert: RaftGroupsFailed
        expr: raft_groups_failed > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} has stopped {{ $value }} groups after failures. `kontiki groups` shows them."
      - alert: RaftGroupsUnavailable
        expr: raft_groups_unavailable > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} groups cannot serve requests on {{ $labels.node }}. `kontiki groups` shows them."
      - alert: RaftGroupsWithoutSnapshot
        expr: raft_groups_withoutSnapshot > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} groups of {{ $labels.node }} cannot take snapshots, so their logs grow."
