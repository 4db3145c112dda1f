# Dynamo's frontend and vLLM workers, with the parts of patch.yaml in the workers' pods.
# NOT RUN: this file is only checked against the resource's schema. docs/operations/engine-images.md explains it.
apiVersion: nvidia.com/v1beta1
kind: DynamoGraphDeployment
metadata: {name: qwen, namespace: hearth}
spec:
  components:
    - name: Frontend
      type: frontend
      replicas: 1
      podTemplate:
        spec:
          containers:
            - name: main
              image: nvcr.io/nvidia/ai-dynamo/vllm-runtime:1.6.1
              command: [python3, -m, dynamo.frontend]
              args: [--router-mode, kv]
    - name: worker
      type: worker
      replicas: 2
      podTemplate:
        spec:
          securityContext:
            # The group that may open the node's socket. Root may without it.
            supplementalGroups: [65532]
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
            - name: main
              image: nvcr.io/nvidia/ai-dynamo/vllm-runtime:1.6.1
              command: [python3, -m, dynamo.vllm]
              args: [--model, Qwen/Qwen3-8B]
              resources:
                limits: {nvidia.com/gpu: 1}
              env:
                - {name: PYTHONPATH, value: /opt/hearth}  # yours: append the container's own
                - {name: HEARTH_ADDR, valueFrom: {configMapKeyRef: {name: hearth-engine, key: HEARTH_ADDR, optional: true}}}
                - {name: HEARTH_SOCKET_DIR, valueFrom: {configMapKeyRef: {name: hearth-engine, key: HEARTH_SOCKET_DIR, optional: true}}}
                - {name: HEARTH_TLS_DIR, valueFrom: {configMapKeyRef: {name: hearth-engine, key: HEARTH_TLS_DIR, optional: true}}}
                # The worker reads its KV events from this port, for the router.
                - {name: HEARTH_KV_EVENTS_PORT, value: "5557"}
              volumeMounts:
                - {name: hearth, mountPath: /opt/hearth, readOnly: true}
                - {name: hearth-socket, mountPath: /run/hearth, readOnly: true}
                - {name: hearth-tls, mountPath: /etc/hearth/tls, readOnly: true}
          volumes:
            - {name: hearth, emptyDir: {}}
            - {name: hearth-socket, hostPath: {path: /run/hearth-hearth, type: DirectoryOrCreate}}  # yours
            - {name: hearth-tls, secret: {secretName: hearth-engine-default, optional: true}}
