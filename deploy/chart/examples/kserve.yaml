# vLLM as an InferenceService of KServe, with the parts of patch.yaml.
# NOT RUN: this file is only checked against the resource's schema. docs/operations/engine-images.md explains it.
apiVersion: serving.kserve.io/v1beta1
kind: InferenceService
metadata:
  name: qwen
  namespace: hearth
  annotations:
    # By default, Knative admits neither init containers nor hostPaths.
    serving.kserve.io/deploymentMode: Standard
spec:
  predictor:
    initContainers:
      - name: hearth
        image: registry.example.com/hearth:0.2.0  # yours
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
      - name: kserve-container
        image: vllm/vllm-openai:v0.36.0
        command: [vllm, serve, Qwen/Qwen3-8B, --port, "8080"]
        resources:
          limits: {nvidia.com/gpu: 1}
        env:
          - {name: PYTHONPATH, value: /opt/hearth}  # yours: append the container's own
          - {name: HEARTH_ADDR, valueFrom: {configMapKeyRef: {name: hearth-engine, key: HEARTH_ADDR, optional: true}}}
          - {name: HEARTH_SOCKET_DIR, valueFrom: {configMapKeyRef: {name: hearth-engine, key: HEARTH_SOCKET_DIR, optional: true}}}
          - {name: HEARTH_TLS_DIR, valueFrom: {configMapKeyRef: {name: hearth-engine, key: HEARTH_TLS_DIR, optional: true}}}
        volumeMounts:
          - {name: hearth, mountPath: /opt/hearth, readOnly: true}
          - {name: hearth-socket, mountPath: /run/hearth, readOnly: true}
          - {name: hearth-tls, mountPath: /etc/hearth/tls, readOnly: true}
    volumes:
      - {name: hearth, emptyDir: {}}
      - {name: hearth-socket, hostPath: {path: /run/hearth-hearth, type: DirectoryOrCreate}}  # yours
      - {name: hearth-tls, secret: {secretName: hearth-engine-default, optional: true}}
