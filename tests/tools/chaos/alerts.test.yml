# Tests of docs/monitoring/alerts.yml in virtual time, for `promtool test rules`.
rule_files: [../../../docs/monitoring/alerts.yml]
evaluation_interval: 30s
tests:
  - name: one of three servers fails after 5 minutes, and a second one after 10 minutes
    interval: 30s
    input_series:
      - series: 'raft_peers{job="db", group="0", node="a"}'
        values: '3x60'
      - series: 'raft_isReady{job="db", group="0", node="a"}'
        values: '1x19 0x40'
      - series: 'raft_isReady{job="db", group="0", node="b"}'
        values: '1x60'
      - series: 'raft_isReady{job="db", group="0", node="c"}'
        values: '1x9 stale'
    alert_rule_test:
      - { eval_time: 4m, alertname: RaftServerMissing }
      - eval_time: 8m
        alertname: RaftServerMissing
        exp_alerts:
          - exp_labels: { severity: warning, job: db, group: "0" }
            exp_annotations:
              summary: "A server of db cannot serve requests. `kontiki status` shows which one."
      - { eval_time: 8m, alertname: RaftUnavailable }
      - eval_time: 12m
        alertname: RaftUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, job: db, group: "0" }
            exp_annotations:
              summary: "Half of the servers of db or more cannot serve requests."
  - name: all servers fail
    interval: 30s
    input_series:
      - series: 'raft_peers{job="db", group="0", node="a"}'
        values: '1x9 stale'
      - series: 'raft_isReady{job="db", group="0", node="a"}'
        values: '1x9 stale'
    alert_rule_test:
      - eval_time: 8m
        alertname: RaftUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, job: db, group: "0" }
            exp_annotations:
              summary: "Half of the servers of db or more cannot serve requests."
      - { eval_time: 8m, alertname: RaftMetricsMissing }
      - eval_time: 12m
        alertname: RaftMetricsMissing
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "No server exports the metrics of kontiki, so the other alerts cannot fire."
  - name: a server fails after 5 minutes, and is removed after 10 minutes
    interval: 30s
    input_series:
      - series: 'raft_peer_isSilent{job="db", group="0", node="a", peer="c"}'
        values: '0x9 1x9 NaN NaN NaN NaN NaN NaN'
      - series: 'raft_peer_isSilent{job="db", group="0", node="b", peer="c"}'
        values: '0x19 NaN NaN NaN NaN NaN NaN'
    alert_rule_test:
      - { eval_time: 4m, alertname: RaftServerSilent }
      - eval_time: 8m
        alertname: RaftServerSilent
        exp_alerts:
          - exp_labels: { severity: warning, job: db, group: "0", peer: c }
            exp_annotations:
              summary: "c does not respond to another server of db."
      - { eval_time: 12m, alertname: RaftServerSilent }
  - name: an election every ten minutes
    interval: 10m
    input_series:
      - series: 'raft_state_leader{job="db", group="0", node="a"}'
        values: '1x6 2+1x12'
    alert_rule_test:
      - { eval_time: 1h, alertname: RaftManyElections }
      - eval_time: 3h
        alertname: RaftManyElections
        exp_alerts:
          - exp_labels: { severity: warning, job: db, group: "0" }
            exp_annotations:
              summary: "db often changes its leader. The network or a disk is too slow."
  - name: a slow disk and a server that does not keep up
    interval: 30s
    input_series:
      - series: 'raft_commitTime_sum{job="db", group="0", node="a"}'
        values: '0+30000x60'
      - series: 'raft_commitTime_count{job="db", group="0", node="a"}'
        values: '0+100x60'
      - series: 'raft_commitIndex{job="db", group="0", node="a"}'
        values: '0+100000x60'
      - series: 'raft_appliedIndex{job="db", group="0", node="a"}'
        values: '0+100000x60'
      - series: 'raft_appliedIndex{job="db", group="0", node="b"}'
        values: '0x60'
    alert_rule_test:
      - eval_time: 20m
        alertname: RaftSlowCommits
        exp_alerts:
          - exp_labels: { severity: warning, job: db, group: "0", node: a }
            exp_annotations:
              summary: "Commands of db need 300 ms until a quorum has stored them."
      - eval_time: 20m
        alertname: RaftServerBehind
        exp_alerts:
          - exp_labels: { severity: warning, job: db, group: "0", node: b }
            exp_annotations:
              summary: "b has not applied 4M log entries yet."
  - name: slow and stalled disks
    interval: 30s
    input_series:
      - series: 'raft_log_write_sum{job="db", group="0", node="a"}'
        values: '0+8000x60'
      - series: 'raft_log_write_count{job="db", group="0", node="a"}'
        values: '0+10x60'
      - series: 'raft_disk_isStalled{job="db", group="0", node="b"}'
        values: '0x9 1x50'
    alert_rule_test:
      - eval_time: 20m
        alertname: RaftDiskSlow
        exp_alerts:
          - exp_labels: { severity: warning, job: db, group: "0", node: a }
            exp_annotations:
              summary: "The disk of a needs 800 ms for a write to the log."
      - { eval_time: 4m, alertname: RaftDiskStalled }
      - eval_time: 20m
        alertname: RaftDiskStalled
        exp_alerts:
          - exp_labels: { severity: critical, job: db, group: "0", node: b }
            exp_annotations:
              summary: "The disk of b does not respond."
  - name: full and corrupt disks
    interval: 30s
    input_series:
      - series: 'raft_disk_isLow{job="db", group="0", node="a"}'
        values: '0x9 1x50'
      - series: 'raft_disk_isFull{job="db", group="0", node="a"}'
        values: '0x9 1x50'
      - series: 'raft_scrub_corruptFiles{job="db", group="0", node="a"}'
        values: '0x9 1x50'
      - series: 'raft_scrub_isCorrupt{job="db", group="0", node="a"}'
        values: '0x9 1x50'
    alert_rule_test:
      - { eval_time: 4m, alertname: RaftDiskLow }
      - eval_time: 20m
        alertname: RaftDiskLow
        exp_alerts:
          - exp_labels: { severity: warning, job: db, group: "0", node: a }
            exp_annotations:
              summary: "The disk of a is nearly full. Enlarge it before commands are rejected. See docs/guide/full_disk.md."
      - { eval_time: 4m, alertname: RaftDiskFull }
      - eval_time: 20m
        alertname: RaftDiskFull
        exp_alerts:
          - exp_labels: { severity: critical, job: db, group: "0", node: a }
            exp_annotations:
              summary: "The disk of a is full, so it stores no commands. See docs/guide/full_disk.md."
      - { eval_time: 4m, alertname: RaftCorruptionFound }
      - eval_time: 20m
        alertname: RaftCorruptionFound
        exp_alerts:
          - exp_labels: { severity: warning, job: db, group: "0", node: a }
            exp_annotations:
              summary: "a has found a corrupt file. Its disk may be failing."
      - { eval_time: 4m, alertname: RaftCorruptionNotHealed }
      - eval_time: 20m
        alertname: RaftCorruptionNotHealed
        exp_alerts:
          - exp_labels: { severity: critical, job: db, group: "0", node: a }
            exp_annotations:
              summary: "a cannot replace a corrupt file, and may be unable to restart."
  - name: an overload lasts
    interval: 30s
    input_series:
      - series: 'raft_isOverloaded{job="db", group="0", node="a"}'
        values: '0x9 1x50'
      - series: 'raft_isOverloaded{job="db", group="0", node="b"}'
        values: '0x18 1x1 0x40'
    alert_rule_test:
      - eval_time: 10m
        alertname: RaftOverloaded
        exp_alerts:
          - exp_labels: { severity: warning, job: db, group: "0", node: a }
            exp_annotations:
              summary: "Commands arrive faster than a applies them, so they wait or are rejected."
  - name: a migration fails
    interval: 30s
    input_series:
      - series: 'raft_migration_hasFailed{job="db", group="0", node="a"}'
        values: '0x9 1x50'
    alert_rule_test:
      - eval_time: 10m
        alertname: RaftMigrationFailed
        exp_alerts:
          - exp_labels: { severity: warning, job: db, group: "0", node: a }
            exp_annotations:
              summary: "A migration has failed on a. Run `kontiki status`."
  - name: counters that must not increase
    interval: 30s
    input_series:
      - series: 'raft_snapshots_failed{job="db", group="0", node="a"}'
        values: '0x9 1x50'
      - series: 'raft_states_different{job="db", group="0", node="a"}'
        values: '0x9 1x50'
      - series: 'raft_states_areDifferent{job="db", group="0", node="a"}'
        values: '0x9 1x50'
      - series: 'raft_messages_misdirected{job="db", group="0", node="a"}'
        values: '0+1x60'
      - series: 'raft_messages_malformed{job="db", group="0", node="a"}'
        values: '0x60'
      - series: 'raft_joins_rejected{job="db", group="0", node="a"}'
        values: '0x60'
      - series: 'raft_requests_rejected{job="db", group="0", node="a"}'
        values: '0x60'
    alert_rule_test:
      - { eval_time: 4m, alertname: RaftSnapshotsFail }
      - eval_time: 10m
        alertname: RaftSnapshotsFail
        exp_alerts:
          - exp_labels: { severity: warning, job: db, group: "0", node: a }
            exp_annotations:
              summary: "a cannot write or read snapshots, so its log grows."
      - eval_time: 10m
        alertname: RaftStatesHaveDiffered
        exp_alerts:
          - exp_labels: { severity: warning, job: db, group: "0", node: a }
            exp_annotations:
              summary: "A comparison has found different states in db. Find the cause."
      - { eval_time: 8m, alertname: RaftStatesDiffer }
      - eval_time: 12m
        alertname: RaftStatesDiffer
        exp_alerts:
          - exp_labels: { severity: critical, job: db, group: "0", node: a }
            exp_annotations:
              summary: "The servers of db have different states. Run `kontiki compare`."
      - eval_time: 20m
        alertname: RaftForeignMessages
        exp_alerts:
          - exp_labels: { severity: warning, job: db, group: "0", node: a }
            exp_annotations:
              summary: "a receives messages from wrong or unknown servers."
  - name: a host with three groups that cannot serve requests, and with many elections
    interval: 30s
    input_series:
      - series: 'raft_groups_unavailable{job="db", node="a"}'
        values: '0x9 3x50'
      - series: 'raft_groups_failed{job="db", node="a"}'
        values: '0x60'
      - series: 'raft_state_leader{job="db", group="all", node="a"}'
        values: '0+100x60'
    alert_rule_test:
      - { eval_time: 4m, alertname: RaftGroupsUnavailable }
      - eval_time: 8m
        alertname: RaftGroupsUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, job: db, node: a }
            exp_annotations:
              summary: "3 groups cannot serve requests on a. `kontiki groups` shows them."
      - { eval_time: 8m, alertname: RaftGroupsFailed }
      - { eval_time: 20m, alertname: RaftManyElections }
