# Alerts for a broky cluster. Prometheus scrapes the admin port of every node. That port is on loopback unless the node has
# --admin-listen. With TLS, add `scheme: https` and `tls_config: {ca_file: ca.pem}` to the job.
#
#   rule_files: [alerts.yml]
#   scrape_configs:
#     - job_name: broky
#       static_configs: [{targets: ["a:7402", "b:7402", "c:7402"]}]
#
# The label `job` tells clusters apart. Give each cluster a job of its own, with a name that begins with "broky".
#
# `severity: page` means that messages are refused or lost now; `severity: ticket` can wait until the morning.
groups:
  - name: broky
    rules:
      # The rules for groups drop the label `instance`, so that a change of the coordinator does not reset them.
      - alert: BrokyGroupWithoutMembers
        expr: max by (job, group) (broky_group_lag_messages) > 0 and max by (job, group) (broky_group_members) == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} jobs wait for group {{ $labels.group }}, and no member runs"
          action: "Start a member, because a full group can stop its producers. If the group is not needed any more, run `broky groups delete {{ $labels.group }}`."

      # Raise the limit if jobs wait longer on purpose, for example after a nack with a long delay.
      - alert: BrokyGroupJobTooOld
        expr: max by (job, group) (broky_group_oldest_seconds) > 900
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "the oldest job of group {{ $labels.group }} is {{ $value | humanizeDuration }} old"
          action: "`broky groups show {{ $labels.group }}` lists the members. Add members, or look for a job that keeps failing."

      - alert: BrokyGroupBacklogNearlyFull
        expr: max by (job, group) (broky_group_backlog_bytes / (broky_group_backlog_max_bytes > 0)) > 0.8
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "the backlog of group {{ $labels.group }} is {{ $value | humanizePercentage }} full"
          action: "Add members, or raise the group's backlog_max or --memory. A full backlog drops jobs or rejects pushes."

      - alert: BrokyGroupRejectsPushes
        expr: max by (job, group) (max_over_time(broky_group_rejecting[1m])) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "the backlog of group {{ $labels.group }} is full, so producers have to wait"
          action: "Add members, or raise the group's backlog_max or --memory. Delete an unused group with `broky groups delete`."

      # The last part finds losses before the first scrape at a new coordinator, which `increase` does not see.
      - alert: BrokyGroupLosesMessages
        expr: >-
          sum by (job, group) (
            increase(broky_group_lost_messages_total[5m]) > 0
            or increase(broky_group_uncounted_gaps_total[5m]) > 0
            or (broky_group_lost_messages_total + broky_group_uncounted_gaps_total > 0
              unless last_over_time(broky_group_lost_messages_total[1h] offset 5m)))
        labels: {severity: page}
        annotations:
          summary: "group {{ $labels.group }} has lost messages"
          action: "`broky groups` counts them. Add members, raise backlog_max or --memory, or set when_full to reject."

      - alert: BrokyRetainedNearlyFull
        expr: broky_retained_bytes / broky_retained_max_bytes > 0.8
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "retained values use {{ $value | humanizePercentage }} of their room at {{ $labels.instance }}"
          action: "Remove values, give them a time to live, or raise --memory. At the limit, new values are rejected."

      - alert: BrokyUserRetainedNearlyFull
        expr: max by (job, user) (broky_retained_user_bytes / (broky_retained_user_max_bytes > 0)) > 0.8
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "retained values of {{ $labels.user }} use {{ $value | humanizePercentage }} of this user's limit"
          action: "Remove values, or raise the user's retained_max in the access file."

      - alert: BrokyShareNearlyFull
        expr: max by (job, user) (broky_share_bytes / (broky_share_max_bytes > 0)) > 0.8
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "the values and queues of {{ $labels.user }} use {{ $value | humanizePercentage }} of this user's share"
          action: "Finish or remove jobs, remove values, or raise the user's share in the access file."

      # With service discovery, the targets disappear with the nodes. So a cluster counts for a day after its last target.
      - alert: BrokyClusterDown
        expr: count by (job) (last_over_time(up{job=~"broky.*"}[1d])) unless count by (job) (up{job=~"broky.*"} == 1)
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "no node of {{ $labels.job }} answers Prometheus"
          action: "Start the nodes. If they run, check the network and the certificates between them and Prometheus."

      # Lower the limit if your certificates are renewed later than 14 days before their end.
      - alert: BrokyCertificateExpiring
        expr: (broky_certificate_expires_seconds > 0) - time() < 14 * 86400
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "the certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: "Renew it. The node reloads the files within seconds. With an expired certificate, it gets no new connections."

      - alert: BrokyClockSkew
        expr: abs(broky_clock_skew_seconds) > 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "the wall clock of {{ $labels.instance }} differs from the other nodes by {{ $value | humanizeDuration }}"
          action: "Synchronize the clocks with NTP. Until then, message times and seeks to a time are off by that much."

      - alert: BrokyNodeUnreachable
        expr: up{job=~"broky.*"} == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus"
          action: "See whether the process runs, and what its log says last."

      - alert: BrokyNodeDead
        expr: max by (job) (broky_cluster_nodes{state="dead"}) > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} node(s) of the cluster are dead"
          action: "`broky status` names them. Start them again, or replace them and run `broky forget NODE`."

      - alert: BrokyNoRaftLeader
        expr: min by (job) (broky_raft_has_leader) == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "a node hears no raft leader: the cluster cannot replace leaders of vbuckets"
          action: "A majority of the voters is dead or cut off. Start the dead nodes, and check the network between nodes."

      - alert: BrokySplit
        expr: max by (job) (broky_split) == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "the cluster exists twice: each side lacks the writes and the locks of the other"
          action: "Restart no node. `broky status` names the sides, and the commands that back them up and keep one."

      - alert: BrokyNodeSetAside
        expr: max by (job, name) (broky_node_aside) == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "node {{ $labels.name }} keeps stalling, and is set aside: its vbuckets have one in-sync copy less"
          action: "Check the node's CPU limit, and whether its host swaps. It returns by itself after a calm time."

      - alert: BrokyVbucketsUnavailable
        expr: max by (job) (broky_cluster_vbuckets{fault=~"leaderless|frozen"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} vbuckets take no messages"
          action: "Too few replicas are in sync. `broky status` shows which nodes are missing; start them."

      - alert: BrokySinglePointOfFailure
        expr: >-
          max by (job, kind) (broky_cluster_risks{kind="zone"}) > 0 and on (job) max by (job) (broky_cluster_zones) > 1
          or max by (job, kind) (broky_cluster_risks{kind="node"}) > 0
          and on (job) max by (job) (broky_cluster_nodes{state="alive"}) > 2
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "the loss of one {{ $labels.kind }} would stop pushes"
          action: "`broky status` names it. Use three zones, keep --replicas above --min-isr, and get all copies in sync."

      - alert: BrokyUnderReplicated
        expr: max by (job) (broky_cluster_vbuckets{fault="under_replicated"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} vbuckets have too few replicas in sync"
          action: "A node is dead, or too slow to follow. `broky status` shows the nodes and how much each has to copy."

      - alert: BrokyNodeNotReady
        expr: broky_ready == 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          action: "`broky status --ready --admin {{ $labels.instance }}` says why."

      - alert: BrokySubscriberBehind
        expr: broky_delivery_lag_seconds > 60
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "a subscriber at {{ $labels.instance }} is {{ $value | humanizeDuration }} behind"
          action: "`broky subscribers` names it. It misses messages when they leave the memory (--memory)."

      - alert: BrokySubscribersMissMessages
        expr: increase(broky_delivery_gaps_total[5m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "subscribers at {{ $labels.instance }} have missed messages"
          action: "`broky subscribers` counts them for each. Make the subscriber faster, or raise --memory."

      - alert: BrokyMqttSessionsLoseMessages
        expr: increase(broky_mqtt_lost_messages_total[5m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "MQTT sessions at {{ $labels.instance }} have lost messages: {{ $labels.reason }}"
          action: "The log names the clients. For queue_full, raise --mqtt-queue-max. For memory_full and evicted, raise --memory."

      - alert: BrokyPushesSlow
        expr: histogram_quantile(0.99, sum by (job, le, instance) (rate(broky_push_seconds_bucket[5m]))) > 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "one push in a hundred takes more than a second at {{ $labels.instance }}"
          action: "A follower is slow: compare broky_replication_uncommitted_messages, the CPU and the network of the nodes."

      - alert: BrokyPortNearlyFull
        expr: broky_port_connections_open / broky_port_connections_max > 0.9
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "the port for {{ $labels.port }} of {{ $labels.instance }} has room for few more connections"
          action: "Look for clients that leave connections open, or raise the limit of open files (LimitNOFILE)."

      # The last part finds an exhausted quota, which the free room does not show.
      - alert: BrokyDiskNearlyFull
        expr: broky_disk_free_bytes / (broky_disk_size_bytes > 0) < 0.1 or broky_disk_stalled == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "the disk of --data-dir at {{ $labels.instance }} is full or nearly full"
          action: "Free some space, or enlarge the disk. `broky status` shows the state. The node keeps its messages and needs no restart."

      - alert: BrokyLogLinesLost
        expr: increase(broky_log_lines_dropped_total[5m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} loses lines of its log"
          action: "The disk of the log is full, or its reader is slow or has stopped."
