# promtool test rules alerts_test.yml: each alert fires after its time, and not before.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="broky", instance="a:7402"}', values: '1 1 0x10'}
    alert_rule_test:
      - {eval_time: 1m, alertname: BrokyNodeUnreachable, exp_alerts: []}
      - eval_time: 4m
        alertname: BrokyNodeUnreachable
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky", instance: "a:7402"}
            exp_annotations:
              summary: "a:7402 does not answer Prometheus"
              action: "See whether the process runs, and what its log says last."
  - interval: 1m
    input_series:
      - {series: 'broky_cluster_nodes{job="broky", state="dead", instance="a:7402"}', values: '0 0 1x10'}
    alert_rule_test:
      - {eval_time: 1m, alertname: BrokyNodeDead, exp_alerts: []}
      - eval_time: 5m
        alertname: BrokyNodeDead
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky"}
            exp_annotations:
              summary: "1 node(s) of the cluster are dead"
              action: "`broky status` names them. Start them again, or replace them and run `broky forget NODE`."
  - interval: 1m
    input_series:
      - {series: 'broky_raft_has_leader{job="broky", instance="a:7402"}', values: '1 1 0x10'}
    alert_rule_test:
      - {eval_time: 1m, alertname: BrokyNoRaftLeader, exp_alerts: []}
      - eval_time: 4m
        alertname: BrokyNoRaftLeader
        exp_alerts:
          - exp_labels: {severity: "page", job: "broky"}
            exp_annotations:
              summary: "a node hears no raft leader: the cluster cannot replace leaders of vbuckets"
              action: "A majority of the voters is dead or cut off. Start the dead nodes, and check the network between nodes."
  - interval: 1m
    input_series:
      - {series: 'broky_cluster_vbuckets{job="broky", fault="frozen", instance="a:7402"}', values: '0 0 7x10'}
    alert_rule_test:
      - {eval_time: 1m, alertname: BrokyVbucketsUnavailable, exp_alerts: []}
      - eval_time: 4m
        alertname: BrokyVbucketsUnavailable
        exp_alerts:
          - exp_labels: {severity: "page", job: "broky"}
            exp_annotations:
              summary: "7 vbuckets take no messages"
              action: "Too few replicas are in sync. `broky status` shows which nodes are missing; start them."
  - interval: 1m
    input_series:
      - {series: 'broky_cluster_vbuckets{job="broky", fault="under_replicated", instance="a:7402"}', values: '0 0 7x20'}
    alert_rule_test:
      - {eval_time: 5m, alertname: BrokyUnderReplicated, exp_alerts: []}
      - eval_time: 13m
        alertname: BrokyUnderReplicated
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky"}
            exp_annotations:
              summary: "7 vbuckets have too few replicas in sync"
              action: "A node is dead, or too slow to follow. `broky status` shows the nodes and how much each has to copy."
  - interval: 1m
    input_series:
      - {series: 'broky_ready{job="broky", instance="a:7402"}', values: '1 1 0x20'}
    alert_rule_test:
      - {eval_time: 5m, alertname: BrokyNodeNotReady, exp_alerts: []}
      - eval_time: 13m
        alertname: BrokyNodeNotReady
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky", instance: "a:7402"}
            exp_annotations:
              summary: "a:7402 is not ready"
              action: "`broky status --ready --admin a:7402` says why."
  - interval: 1m
    input_series:
      - {series: 'broky_delivery_lag_seconds{job="broky", instance="a:7402"}', values: '0 0 90x10'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BrokySubscriberBehind, exp_alerts: []}
      - eval_time: 8m
        alertname: BrokySubscriberBehind
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky", instance: "a:7402"}
            exp_annotations:
              summary: "a subscriber at a:7402 is 1m 30s behind"
              action: "`broky subscribers` names it. It misses messages when they leave the memory (--memory)."
  - interval: 1m
    input_series:
      - {series: 'broky_delivery_gaps_total{job="broky", instance="a:7402"}', values: '0 0 0 5x10'}
    alert_rule_test:
      - {eval_time: 2m, alertname: BrokySubscribersMissMessages, exp_alerts: []}
      - eval_time: 4m
        alertname: BrokySubscribersMissMessages
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky", instance: "a:7402"}
            exp_annotations:
              summary: "subscribers at a:7402 have missed messages"
              action: "`broky subscribers` counts them for each. Make the subscriber faster, or raise --memory."
  - interval: 1m
    input_series:
      - {series: 'broky_mqtt_lost_messages_total{job="broky", instance="a:7402", reason="queue_full"}', values: '0 0 0 5x10'}
    alert_rule_test:
      - {eval_time: 2m, alertname: BrokyMqttSessionsLoseMessages, exp_alerts: []}
      - eval_time: 4m
        alertname: BrokyMqttSessionsLoseMessages
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky", instance: "a:7402", reason: "queue_full"}
            exp_annotations:
              summary: "MQTT sessions at a:7402 have lost messages: queue_full"
              action: "The log names the clients. For queue_full, raise --mqtt-queue-max. For memory_full and evicted, raise --memory."
  - interval: 1m
    input_series:
      - {series: 'broky_port_connections_open{job="broky", port="clients", instance="a:7402"}', values: '5 5 95x10'}
      - {series: 'broky_port_connections_max{job="broky", port="clients", instance="a:7402"}', values: '100x12'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BrokyPortNearlyFull, exp_alerts: []}
      - eval_time: 8m
        alertname: BrokyPortNearlyFull
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky", instance: "a:7402", port: "clients"}
            exp_annotations:
              summary: "the port for clients of a:7402 has room for few more connections"
              action: "Look for clients that leave connections open, or raise the limit of open files (LimitNOFILE)."
  - interval: 1m
    input_series:
      - {series: 'broky_push_seconds_bucket{job="broky", le="1", instance="a:7402"}', values: '0x15'}
      - {series: 'broky_push_seconds_bucket{job="broky", le="2.5", instance="a:7402"}', values: '0+60x15'}
      - {series: 'broky_push_seconds_bucket{job="broky", le="+Inf", instance="a:7402"}', values: '0+60x15'}
    alert_rule_test:
      - {eval_time: 1m, alertname: BrokyPushesSlow, exp_alerts: []}
      - eval_time: 12m
        alertname: BrokyPushesSlow
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky", instance: "a:7402"}
            exp_annotations:
              summary: "one push in a hundred takes more than a second at a:7402"
              action: "A follower is slow: compare broky_replication_uncommitted_messages, the CPU and the network of the nodes."
  - interval: 1m
    input_series:
      - {series: 'broky_log_lines_dropped_total{job="broky", instance="a:7402"}', values: '0 0 0 5x10'}
    alert_rule_test:
      - {eval_time: 2m, alertname: BrokyLogLinesLost, exp_alerts: []}
      - eval_time: 4m
        alertname: BrokyLogLinesLost
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky", instance: "a:7402"}
            exp_annotations:
              summary: "a:7402 loses lines of its log"
              action: "The disk of the log is full, or its reader is slow or has stopped."
  # The disk of a fills up, b has no data directory, and c has exhausted a quota.
  - interval: 1m
    input_series:
      - {series: 'broky_disk_size_bytes{job="broky", instance="a:7402"}', values: '1000x15'}
      - {series: 'broky_disk_free_bytes{job="broky", instance="a:7402"}', values: '110x6 90x8'}
      - {series: 'broky_disk_size_bytes{job="broky", instance="b:7402"}', values: '0x15'}
      - {series: 'broky_disk_free_bytes{job="broky", instance="b:7402"}', values: '0x15'}
      - {series: 'broky_disk_size_bytes{job="broky", instance="c:7402"}', values: '1000x15'}
      - {series: 'broky_disk_free_bytes{job="broky", instance="c:7402"}', values: '500x15'}
      - {series: 'broky_disk_stalled{job="broky", instance="c:7402"}', values: '0x6 1x8'}
    alert_rule_test:
      - {eval_time: 6m, alertname: BrokyDiskNearlyFull, exp_alerts: []}
      - eval_time: 13m
        alertname: BrokyDiskNearlyFull
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky", instance: "a:7402"}
            exp_annotations:
              summary: "the disk of --data-dir at a:7402 is full or nearly full"
              action: "Free some space, or enlarge the disk. `broky status` shows the state. The node keeps its messages and needs no restart."
          - exp_labels: {severity: "ticket", job: "broky", instance: "c:7402"}
            exp_annotations:
              summary: "the disk of --data-dir at c:7402 is full or nearly full"
              action: "Free some space, or enlarge the disk. `broky status` shows the state. The node keeps its messages and needs no restart."
  # The group mail moves to another node while its jobs wait. The groups busy and empty are well.
  - interval: 1m
    input_series:
      - {series: 'broky_group_lag_messages{job="broky", group="mail", instance="a:7402"}', values: '50x3 stale'}
      - {series: 'broky_group_members{job="broky", group="mail", instance="a:7402"}', values: '0x3 stale'}
      - {series: 'broky_group_lag_messages{job="broky", group="mail", instance="b:7402"}', values: '_x4 50x6'}
      - {series: 'broky_group_members{job="broky", group="mail", instance="b:7402"}', values: '_x4 0x6'}
      - {series: 'broky_group_lag_messages{job="broky", group="busy", instance="a:7402"}', values: '9x10'}
      - {series: 'broky_group_members{job="broky", group="busy", instance="a:7402"}', values: '1x10'}
      - {series: 'broky_group_lag_messages{job="broky", group="empty", instance="a:7402"}', values: '0x10'}
      - {series: 'broky_group_members{job="broky", group="empty", instance="a:7402"}', values: '0x10'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BrokyGroupWithoutMembers, exp_alerts: []}
      - eval_time: 6m
        alertname: BrokyGroupWithoutMembers
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky", group: "mail"}
            exp_annotations:
              summary: "50 jobs wait for group mail, and no member runs"
              action: "Start a member, because a full group can stop its producers. If the group is not needed any more, run `broky groups delete mail`."
  - interval: 1m
    input_series:
      - {series: 'broky_group_oldest_seconds{job="broky", group="mail", instance="a:7402"}', values: '0+60x30'}
    alert_rule_test:
      - {eval_time: 20m, alertname: BrokyGroupJobTooOld, exp_alerts: []}
      - eval_time: 22m
        alertname: BrokyGroupJobTooOld
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky", group: "mail"}
            exp_annotations:
              summary: "the oldest job of group mail is 22m 0s old"
              action: "`broky groups show mail` lists the members. Add members, or look for a job that keeps failing."
  - interval: 1m
    input_series:
      - {series: 'broky_group_backlog_bytes{job="broky", group="mail", instance="a:7402"}', values: '70x5 90x10'}
      - {series: 'broky_group_backlog_max_bytes{job="broky", group="mail", instance="a:7402"}', values: '100x16'}
    alert_rule_test:
      - {eval_time: 9m, alertname: BrokyGroupBacklogNearlyFull, exp_alerts: []}
      - eval_time: 12m
        alertname: BrokyGroupBacklogNearlyFull
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky", group: "mail"}
            exp_annotations:
              summary: "the backlog of group mail is 90% full"
              action: "Add members, or raise the group's backlog_max or --memory. A full backlog drops jobs or rejects pushes."
  - interval: 1m
    input_series:
      - {series: 'broky_group_rejecting{job="broky", group="mail", instance="a:7402"}', values: '0 0 1x10'}
    alert_rule_test:
      - {eval_time: 5m, alertname: BrokyGroupRejectsPushes, exp_alerts: []}
      - eval_time: 8m
        alertname: BrokyGroupRejectsPushes
        exp_alerts:
          - exp_labels: {severity: "page", job: "broky", group: "mail"}
            exp_annotations:
              summary: "the backlog of group mail is full, so producers have to wait"
              action: "Add members, or raise the group's backlog_max or --memory. Delete an unused group with `broky groups delete`."
  - interval: 1m
    input_series:
      - {series: 'broky_group_lost_messages_total{job="broky", group="mail", instance="a:7402"}', values: '0x9 5x10'}
      - {series: 'broky_group_uncounted_gaps_total{job="broky", group="mail", instance="a:7402"}', values: '0x20'}
    alert_rule_test:
      - {eval_time: 9m, alertname: BrokyGroupLosesMessages, exp_alerts: []}
      - eval_time: 11m
        alertname: BrokyGroupLosesMessages
        exp_alerts:
          - exp_labels: {severity: "page", job: "broky", group: "mail"}
            exp_annotations:
              summary: "group mail has lost messages"
              action: "`broky groups` counts them. Add members, raise backlog_max or --memory, or set when_full to reject."
  - interval: 1m
    input_series:
      - {series: 'broky_group_lost_messages_total{job="broky", group="mail", instance="a:7402"}', values: '0x20'}
      - {series: 'broky_group_uncounted_gaps_total{job="broky", group="mail", instance="a:7402"}', values: '0x9 1x10'}
    alert_rule_test:
      - {eval_time: 9m, alertname: BrokyGroupLosesMessages, exp_alerts: []}
      - eval_time: 11m
        alertname: BrokyGroupLosesMessages
        exp_alerts:
          - exp_labels: {severity: "page", job: "broky", group: "mail"}
            exp_annotations:
              summary: "group mail has lost messages"
              action: "`broky groups` counts them. Add members, raise backlog_max or --memory, or set when_full to reject."
  # The loss comes before the first scrape. The alert ends after five minutes.
  - interval: 1m
    input_series:
      - {series: 'broky_group_lost_messages_total{job="broky", group="mail", instance="a:7402"}', values: '_x3 5x20'}
      - {series: 'broky_group_uncounted_gaps_total{job="broky", group="mail", instance="a:7402"}', values: '_x3 0x20'}
    alert_rule_test:
      - {eval_time: 10m, alertname: BrokyGroupLosesMessages, exp_alerts: []}
      - eval_time: 4m
        alertname: BrokyGroupLosesMessages
        exp_alerts:
          - exp_labels: {severity: "page", job: "broky", group: "mail"}
            exp_annotations:
              summary: "group mail has lost messages"
              action: "`broky groups` counts them. Add members, raise backlog_max or --memory, or set when_full to reject."
  - interval: 1m
    input_series:
      - {series: 'broky_retained_bytes{job="broky", instance="a:7402"}', values: '70x5 90x10'}
      - {series: 'broky_retained_max_bytes{job="broky", instance="a:7402"}', values: '100x16'}
    alert_rule_test:
      - {eval_time: 9m, alertname: BrokyRetainedNearlyFull, exp_alerts: []}
      - eval_time: 12m
        alertname: BrokyRetainedNearlyFull
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky", instance: "a:7402"}
            exp_annotations:
              summary: "retained values use 90% of their room at a:7402"
              action: "Remove values, give them a time to live, or raise --memory. At the limit, new values are rejected."
  - interval: 1m
    input_series:
      - {series: 'broky_retained_user_bytes{job="broky", user="feed", instance="a:7402"}', values: '70x5 90x10'}
      - {series: 'broky_retained_user_max_bytes{job="broky", user="feed", instance="a:7402"}', values: '100x16'}
    alert_rule_test:
      - {eval_time: 9m, alertname: BrokyUserRetainedNearlyFull, exp_alerts: []}
      - eval_time: 12m
        alertname: BrokyUserRetainedNearlyFull
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky", user: "feed"}
            exp_annotations:
              summary: "retained values of feed use 90% of this user's limit"
              action: "Remove values, or raise the user's retained_max in the access file."
  - interval: 1m
    input_series:
      - {series: 'broky_share_bytes{job="broky", user="shop", instance="a:7402"}', values: '70x5 90x10'}
      - {series: 'broky_share_max_bytes{job="broky", user="shop", instance="a:7402"}', values: '100x16'}
    alert_rule_test:
      - {eval_time: 9m, alertname: BrokyShareNearlyFull, exp_alerts: []}
      - eval_time: 12m
        alertname: BrokyShareNearlyFull
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky", user: "shop"}
            exp_annotations:
              summary: "the values and queues of shop use 90% of this user's share"
              action: "Finish or remove jobs, remove values, or raise the user's share in the access file."
  # No node of the first cluster answers. The second cluster has one node left.
  - interval: 1m
    input_series:
      - {series: 'up{job="broky", instance="a:7402"}', values: '1 1 0x10'}
      - {series: 'up{job="broky", instance="b:7402"}', values: '1 1 0x10'}
      - {series: 'up{job="broky-test", instance="c:7402"}', values: '1 1 0x10'}
      - {series: 'up{job="broky-test", instance="d:7402"}', values: '1x12'}
      - {series: 'up{job="database", instance="e:9187"}', values: '0x12'}
    alert_rule_test:
      - {eval_time: 2m, alertname: BrokyClusterDown, exp_alerts: []}
      - eval_time: 4m
        alertname: BrokyClusterDown
        exp_alerts: &cluster_down
          - exp_labels: {severity: "page", job: "broky"}
            exp_annotations:
              summary: "no node of broky answers Prometheus"
              action: "Start the nodes. If they run, check the network and the certificates between them and Prometheus."
  # Service discovery drops the targets of deleted pods.
  - interval: 1m
    input_series:
      - {series: 'up{job="broky", instance="a:7402"}', values: '1 1 stale'}
    alert_rule_test:
      - {eval_time: 4m, alertname: BrokyClusterDown, exp_alerts: *cluster_down}
      - {eval_time: 3h, alertname: BrokyClusterDown, exp_alerts: *cluster_down}
  # The certificate of a has 14 days left after five minutes. The node b has no TLS.
  - interval: 1m
    input_series:
      - {series: 'broky_certificate_expires_seconds{job="broky", instance="a:7402"}', values: '1209900x20'}
      - {series: 'broky_certificate_expires_seconds{job="broky", instance="b:7402"}', values: '0x20'}
    alert_rule_test:
      - {eval_time: 9m, alertname: BrokyCertificateExpiring, exp_alerts: []}
      - eval_time: 12m
        alertname: BrokyCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky", instance: "a:7402"}
            exp_annotations:
              summary: "the certificate of a:7402 expires in 13d 23h 53m 0s"
              action: "Renew it. The node reloads the files within seconds. With an expired certificate, it gets no new connections."
  # The wall clock of a is behind. That of b is within the limit.
  - interval: 1m
    input_series:
      - {series: 'broky_clock_skew_seconds{job="broky", instance="a:7402"}', values: '-30x20'}
      - {series: 'broky_clock_skew_seconds{job="broky", instance="b:7402"}', values: '0.5x20'}
    alert_rule_test:
      - {eval_time: 9m, alertname: BrokyClockSkew, exp_alerts: []}
      - eval_time: 12m
        alertname: BrokyClockSkew
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky", instance: "a:7402"}
            exp_annotations:
              summary: "the wall clock of a:7402 differs from the other nodes by 30s"
              action: "Synchronize the clocks with NTP. Until then, message times and seeks to a time are off by that much."
  # Two clusters have a group with the same name. The members in one cluster must not hide the fault of the other.
  - interval: 1m
    input_series:
      - {series: 'broky_group_lag_messages{job="broky", group="mail", instance="a:7402"}', values: '90x10'}
      - {series: 'broky_group_members{job="broky", group="mail", instance="a:7402"}', values: '2x10'}
      - {series: 'broky_group_lag_messages{job="broky-test", group="mail", instance="c:7402"}', values: '50x10'}
      - {series: 'broky_group_members{job="broky-test", group="mail", instance="c:7402"}', values: '0x10'}
      - {series: 'broky_cluster_nodes{job="broky", state="dead", instance="a:7402"}', values: '0x10'}
      - {series: 'broky_cluster_nodes{job="broky-test", state="dead", instance="c:7402"}', values: '1x10'}
      - {series: 'up{job="broky-test", instance="d:7402"}', values: '0x10'}
    alert_rule_test:
      - eval_time: 6m
        alertname: BrokyGroupWithoutMembers
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky-test", group: "mail"}
            exp_annotations:
              summary: "50 jobs wait for group mail, and no member runs"
              action: "Start a member, because a full group can stop its producers. If the group is not needed any more, run `broky groups delete mail`."
      - eval_time: 6m
        alertname: BrokyNodeDead
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky-test"}
            exp_annotations:
              summary: "1 node(s) of the cluster are dead"
              action: "`broky status` names them. Start them again, or replace them and run `broky forget NODE`."
      - eval_time: 6m
        alertname: BrokyNodeUnreachable
        exp_alerts:
          - exp_labels: {severity: "ticket", job: "broky-test", instance: "d:7402"}
            exp_annotations:
              summary: "d:7402 does not answer Prometheus"
              action: "See whether the process runs, and what its log says last."
