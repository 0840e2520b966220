apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
clientConnection: {kubeconfig: /run/cluster/kubeconfig}
mode: iptables
clusterCIDR: 10.244.0.0/22
oomScoreAdj: 0
# With these zeros, kube-proxy changes no setting of the kernel.
conntrack: {maxPerCore: 0, tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 0s}
