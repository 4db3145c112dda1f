# Adds Hearth to a Deployment or a StatefulSet of vLLM or SGLang, without a change to its image or its command.
# docs/operations/engine-images.md explains it. Change the lines that are marked with "yours".
spec:
  template:
    spec:
      initContainers:
        - name: hearth
          image: registry.example.com/hearth:0.2.0  # yours
          command: [cp, -R, /opt/hearth/., /mnt]
          # With limits, a pod keeps the QoS class Guaranteed.
          resources:
            limits: {cpu: 200m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: hearth, mountPath: /mnt}
      containers:
        - name: vllm  # yours: the name of the engine's container
          env:
            - {name: PYTHONPATH, value: /opt/hearth}  # yours: if the container has a PYTHONPATH, append it after a colon
            - {name: HEARTH_ADDR, valueFrom: {configMapKeyRef: {name: hearth-engine, key: HEARTH_ADDR, optional: true}}}
            - {name: HEARTH_SOCKET_DIR, valueFrom: {configMapKeyRef: {name: hearth-engine, key: HEARTH_SOCKET_DIR, optional: true}}}
            - {name: HEARTH_TLS_DIR, valueFrom: {configMapKeyRef: {name: hearth-engine, key: HEARTH_TLS_DIR, optional: true}}}
          volumeMounts:
            - {name: hearth, mountPath: /opt/hearth, readOnly: true}
            # An engine that could write here could replace the socket of the other engines on its host.
            - {name: hearth-socket, mountPath: /run/hearth, readOnly: true}
            - {name: hearth-tls, mountPath: /etc/hearth/tls, readOnly: true}
      volumes:
        - {name: hearth, emptyDir: {}}
        - {name: hearth-socket, hostPath: {path: /run/hearth-hearth, type: DirectoryOrCreate}}  # yours: /run/hearth-NAMESPACE of the chart
        - {name: hearth-tls, secret: {secretName: hearth-engine-default, optional: true}}
