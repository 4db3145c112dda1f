# vLLM engines that share their prompts through Hearth. docs/operations/kubernetes.md explains how to use this file.
apiVersion: apps/v1
kind: Deployment
metadata: {name: vllm, namespace: hearth}
spec:
  replicas: 2
  selector:
    matchLabels: {app: vllm}
  template:
    metadata:
      labels: {app: vllm}
    spec:
      # Kubernetes would set VLLM_PORT for a Service named vllm, which vLLM reads as a setting.
      enableServiceLinks: false
      securityContext:
        # The group that may open the node's socket. Root may without it.
        supplementalGroups: [65532]
      containers:
        - name: vllm
          image: registry.example.com/vllm-with-hearth
          command: [hearth, run, --, vllm, serve, Qwen/Qwen3-8B]
          # The addresses of the cluster, and the folders of the socket and the certificate. Add further settings as `env`.
          envFrom:
            - configMapRef: {name: hearth-engine}
          env:
            # A host of the gateway's `media_hosts` must not lead the engine to another address.
            - {name: VLLM_MEDIA_URL_ALLOW_REDIRECTS, value: "0"}
          ports:
            - {name: http, containerPort: 8000}
          readinessProbe:
            httpGet: {path: /health, port: http}
          resources:
            limits: {nvidia.com/gpu: 1}
          volumeMounts:
            # An engine that could write here could replace the socket of the other engines on its host.
            - {name: socket, mountPath: /run/hearth, readOnly: true}
            - {name: tls, mountPath: /etc/hearth/tls, readOnly: true}
            - {name: cache, mountPath: /root/.cache}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        # The path is /run/hearth-NAMESPACE, with the namespace of the chart.
        - {name: socket, hostPath: {path: /run/hearth-hearth, type: DirectoryOrCreate}}
        - {name: tls, secret: {secretName: hearth-engine-default}}
        # Keeps the model's files and Hearth's digests of them, so that a new pod neither downloads nor hashes them again.
        - {name: cache, hostPath: {path: /mnt/nvme/vllm-cache, type: DirectoryOrCreate}}
        # The processes of vLLM need more shared memory than the 64 MiB of a container.
        - {name: shm, emptyDir: {medium: Memory}}
---
# A headless Service, through which the gateway finds each engine.
apiVersion: v1
kind: Service
metadata: {name: vllm, namespace: hearth}
spec:
  clusterIP: None
  selector: {app: vllm}
  ports:
    - {name: http, port: 8000}
---
# vLLM has no keys of its own here, and its hits show which prompts are cached. So only the pods of this namespace may connect,
# such as the gateway. Add your other clients to `from`.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: vllm, namespace: hearth}
spec:
  podSelector:
    matchLabels: {app: vllm}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
