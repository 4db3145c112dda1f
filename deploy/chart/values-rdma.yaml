# Moves blocks between hosts by RDMA: helm install hearth deploy/chart --values deploy/chart/values-rdma.yaml ...
storage:
  # The nodes use the NICs and addresses of their hosts.
  hostNetwork: true
  # The name that NVIDIA's network operator gives to shared RDMA devices. `kubectl describe node` shows yours.
  rdmaResource: rdma/rdma_shared_device_a

settings:
  # Callers need their certificates, but the bytes of blocks cross the RDMA network without encryption.
  rdma_unencrypted: true

networkPolicy:
  # The storage nodes call the voters from the addresses of their hosts. Narrow these ranges to the network of your hosts.
  hostCidrs: [10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16, "fc00::/7"]
