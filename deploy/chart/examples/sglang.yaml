# SGLang engines that share their prompts through Hearth: the stock image, with the parts of patch.yaml.
# docs/operations/engine-images.md explains how to use this file.
apiVersion: apps/v1
kind: Deployment
metadata: {name: sglang, namespace: hearth}
spec:
  replicas: 2
  selector:
    matchLabels: {app: sglang}
  template:
    metadata:
      labels: {app: sglang}
    spec:
      # Kubernetes would set SGLANG_PORT for a Service named sglang, which SGLang reads as a setting.
      enableServiceLinks: false
      securityContext:
        # The group that may open the node's socket. Root may without it.
        supplementalGroups: [65532]
      initContainers:
        - name: hearth
          image: registry.example.com/hearth:0.2.0
          command: [cp, -R, /opt/hearth/., /mnt]
          resources:
            limits: {cpu: 200m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: hearth, mountPath: /mnt}
      containers:
        - name: sglang
          image: lmsysorg/sglang:v1.0.1
          command: [sglang, serve, Qwen/Qwen3-8B, --host, 0.0.0.0]
          ports:
            - {name: http, containerPort: 30000}
          readinessProbe:
            httpGet: {path: /health, port: http}
            timeoutSeconds: 5
          resources:
            limits: {nvidia.com/gpu: 1}
            # HiCache takes twice the GPU's KV cache in host memory. This suits a GPU of 80 GB.
            requests: {memory: 144Gi}
          env:
            - {name: PYTHONPATH, value: /opt/hearth}
            - {name: HEARTH_ADDR, valueFrom: {configMapKeyRef: {name: hearth-engine, key: HEARTH_ADDR, optional: true}}}
            - {name: HEARTH_SOCKET_DIR, valueFrom: {configMapKeyRef: {name: hearth-engine, key: HEARTH_SOCKET_DIR, optional: true}}}
            - {name: HEARTH_TLS_DIR, valueFrom: {configMapKeyRef: {name: hearth-engine, key: HEARTH_TLS_DIR, optional: true}}}
          volumeMounts:
            - {name: hearth, mountPath: /opt/hearth, readOnly: true}
            - {name: hearth-socket, mountPath: /run/hearth, readOnly: true}
            - {name: hearth-tls, mountPath: /etc/hearth/tls, readOnly: true}
            - {name: cache, mountPath: /root/.cache}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - {name: hearth, emptyDir: {}}
        - {name: hearth-socket, hostPath: {path: /run/hearth-hearth, type: DirectoryOrCreate}}
        - {name: hearth-tls, secret: {secretName: hearth-engine-default, optional: true}}
        # Keeps the model's files and Hearth's digests of them, so that a new pod neither downloads nor hashes them again.
        - {name: cache, hostPath: {path: /mnt/nvme/sglang-cache, type: DirectoryOrCreate}}
        # The processes of SGLang need more shared memory than the 64 MiB of a container.
        - {name: shm, emptyDir: {medium: Memory}}
---
# A headless Service, through which the gateway finds each engine.
apiVersion: v1
kind: Service
metadata: {name: sglang, namespace: hearth}
spec:
  clusterIP: None
  selector: {app: sglang}
  ports:
    - {name: http, port: 30000}
---
# SGLang has no keys of its own here, and its hits show which prompts are cached. So only the pods of this namespace may connect,
# such as the gateway. Add your other clients to `from`.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: sglang, namespace: hearth}
spec:
  podSelector:
    matchLabels: {app: sglang}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
