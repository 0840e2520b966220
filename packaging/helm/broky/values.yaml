# docs/kubernetes.md says how to install, secure and scale a cluster.

# Change this number with `helm upgrade`. `kubectl scale` removes pods without moving their messages.
nodes: 3

image:
  # There is no public image: build one, and name it here.
  repository: broky
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# Of each node. The CPU limit sets the number of workers. A node uses its memory limit, in Mi or Gi, and stays below it.
resources:
  requests:
    cpu: 250m
  limits:
    cpu: 2
    memory: 768Mi

# Further settings of `broky serve`, such as `BROKY_SHARDS: 4`. BROKY_ALLOW_HOST adds to the names of the Services.
# BROKY_CLUSTER replaces the name of the cluster, which is NAMESPACE/STATEFULSET.
env: {}

# Either value turns TLS on. Without TLS, every pod that reaches the nodes may do everything.
tls:
  # An existing Secret with tls.crt, tls.key and ca.crt.
  secret: ""
  # An issuer of cert-manager, such as {name: broky-ca, kind: Issuer}.
  issuerRef: {}

access:
  # An existing Secret with access.toml: the users and their permissions.
  secret: ""

# Nodes always serve MQTT on the client port. This adds a port to the Service for clients, which leads there.
mqtt:
  enabled: false
  # With TLS, clients expect 8883.
  port: 1883

# A volume for each node, with the control log. A stopping node saves its data there, unless env.BROKY_SAVE_ON_STOP is false.
# Scaling and `helm uninstall` keep the volumes.
volume:
  # null: a new installation gets volumes, and an existing one keeps its setting. With false, a stop of all pods loses all data.
  enabled: null
  # With the size of the memory limit, a stop saves everything.
  size: 1Gi
  # Empty: the default class.
  storageClass: ""

# The two lists have entries as in the `from` of a NetworkPolicy. The default is all pods of the release's namespace.
networkPolicy:
  enabled: true
  # May use the client port, also through mqtt.port.
  clients:
    - podSelector: {}
  # May use the admin port. Prometheus needs it.
  admins:
    - podSelector: {}

# A PodMonitor and a PrometheusRule, for the Prometheus Operator.
prometheus:
  enabled: false
  # Labels by which your Prometheus selects them.
  labels: {}

# Listen on IPv6 as well as IPv4. Needed where IPv6 is the only or the first family of the cluster.
ipv6: false
# Leave the ids of the user and the groups to OpenShift.
openshift: false
# Fields that add to the chart's own, or replace them, such as `runAsUser: 1000`.
podSecurityContext: {}
# An existing ServiceAccount. It needs no permissions.
serviceAccountName: ""
# When the nodes save, the chart raises this time, so that a node can write its memory at 50 MiB/s.
terminationGracePeriodSeconds: 30
# Empty: spread over hosts and zones where possible. An entry without a labelSelector selects the nodes.
topologySpreadConstraints: []
# Of the chart's objects and pods.
commonLabels: {}
# Of the Service for clients.
serviceAnnotations: {}

podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
# The DNS domain of your Kubernetes.
clusterDomain: cluster.local
