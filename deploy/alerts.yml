# Alerting rules for Prometheus. docs/operations/monitoring.md explains how to load them.
# `critical`: engines or agents are affected, or will be after one more fault. `warning`: act within a working day.
# The nodes decide what is wrong and export it as `hearth_finding`; `hearth doctor` shows the facts. A rule only adds how
# long a finding must last. The other rules need what no node has: the history of a day, or the metrics of gateways.
groups:
  - name: hearth-cluster
    rules:
      - alert: HearthTargetDown
        expr: up{job=~".*hearth.*"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook_url: docs/operations/troubleshooting.md#hearthtargetdown
      - alert: HearthNodeDown
        expr: max by (job) (hearth_finding{code="node_down"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Nodes send no heartbeats. Blocks that only they have are misses."
          runbook_url: docs/operations/troubleshooting.md#hearthnodedown
      - alert: HearthNetworkFault
        expr: max by (job, code) (hearth_finding{code=~"network_fault|link_failed|syncs_slow"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A host or a link works only partially ({{ $labels.code }})."
          runbook_url: docs/operations/troubleshooting.md#hearthnetworkfault
      - alert: HearthSeedsLost
        expr: max by (job) (hearth_finding{code="seeds_lost"}) == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "No seed is a running member, so new hosts cannot join."
          runbook_url: docs/operations/troubleshooting.md#hearthseedslost
      - alert: HearthNodeNotReady
        expr: hearth_ready == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} runs, but is not ready."
          runbook_url: docs/operations/troubleshooting.md#hearthnodenotready
      - alert: HearthNoNodeReady
        expr: max by (job) (hearth_ready) == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "No node of the cluster is ready, usually because there is no leader. New blocks are not shared between nodes. If most voters are lost for good, run hearth recover."
          runbook_url: docs/operations/troubleshooting.md#hearthnonodeready
      - alert: HearthIdentityConflict
        expr: max by (job, code) (hearth_finding{code=~"two_clusters|foreign_seed|duplicate_name"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "An address or a name is in use by another node or cluster ({{ $labels.code }})."
          runbook_url: docs/operations/troubleshooting.md#hearthidentityconflict
      - alert: HearthDirectoryFull
        expr: max_over_time(hearth_finding{code="directory_full"}[5m]) == 1
        labels: { severity: critical }
        annotations:
          summary: "The directory on {{ $labels.instance }} has reached its memory limit. Nodes evict old blocks for new ones."
          runbook_url: docs/operations/troubleshooting.md#hearthdirectoryfull
      - alert: HearthBlocksUnderReplicated
        expr: max by (job) (hearth_finding{code="replicas_missing"}) == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Blocks have too few replicas."
          runbook_url: docs/operations/troubleshooting.md#hearthblocksunderreplicated
      - alert: HearthCertificateExpiring
        expr: max by (job, code) (hearth_finding{code=~"certificate_expiring|certificate_refused|authority_expiring"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A certificate in use expires within 14 days, or is refused ({{ $labels.code }}). hearth doctor names its owner."
          runbook_url: docs/operations/troubleshooting.md#hearthcertificateexpiring

  - name: hearth-blocks
    rules:
      - alert: HearthHitRateDropped
        expr: >
          sum by (job, namespace) (rate(hearth_lookup_blocks_total{result="hit"}[15m]))
            / sum by (job, namespace) (rate(hearth_lookup_blocks_total[15m]))
          < 0.5 * sum by (job, namespace) (rate(hearth_lookup_blocks_total{result="hit"}[1d]))
            / sum by (job, namespace) (rate(hearth_lookup_blocks_total[1d]))
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Lookups find {{ $value | humanizePercentage }} of their blocks, less than half the share of the last day."
          runbook_url: docs/operations/troubleshooting.md#hearthhitratedropped
      - alert: HearthGetsSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(hearth_get_seconds_bucket[5m]))) > 0.25
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "1% of the gets on {{ $labels.instance }} take more than {{ $value | humanizeDuration }}."
          runbook_url: docs/operations/troubleshooting.md#hearthgetsslow
      - alert: HearthPutsRefused
        expr: hearth_finding{code="puts_refused"} == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses blocks because it has no free memory."
          runbook_url: docs/operations/troubleshooting.md#hearthputsrefused
      - alert: HearthPutConflicts
        expr: hearth_finding{code="put_conflicts"} == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Engines keep offering {{ $labels.instance }} blocks that it stores with a different length."
          runbook_url: docs/operations/troubleshooting.md#hearthputconflicts
      - alert: HearthPinQuotaNearlyFull
        expr: max by (job) (hearth_finding{code="pin_quota_nearly_full"}) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A namespace uses more than 90% of its pin quota."
          runbook_url: docs/operations/troubleshooting.md#hearthpinquotanearlyfull

  - name: hearth-disks
    rules:
      - alert: HearthDiskErrors
        expr: hearth_finding{code=~"drive_failed|extents_failed"} == 1
        labels: { severity: critical }
        annotations:
          summary: "A drive of {{ $labels.instance }}, or a part of one, is out of service."
          runbook_url: docs/operations/troubleshooting.md#hearthdiskerrors
      - alert: HearthCorruptBlocks
        expr: hearth_finding{code=~"blocks_corrupt|blocks_discarded"} == 1
        labels: { severity: warning }
        annotations:
          summary: "Blocks of {{ $labels.instance }} failed their checksum, or their index was damaged."
          runbook_url: docs/operations/troubleshooting.md#hearthcorruptblocks
      - alert: HearthDiskFull
        expr: max_over_time(hearth_finding{code="disk_full"}[15m]) == 1
        labels: { severity: warning }
        annotations:
          summary: "The file system of {{ $labels.instance }} is too full for its --nvme-capacity."
          runbook_url: docs/operations/troubleshooting.md#hearthdiskfull
      - alert: HearthDiskWritesDropped
        expr: hearth_finding{code="writes_dropped"} == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "More than 10% of the new blocks of {{ $labels.instance }} do not reach its disk."
          runbook_url: docs/operations/troubleshooting.md#hearthdiskwritesdropped
      - alert: HearthDriveWear
        expr: hearth_finding{code="drive_wear"} == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has written more than three times the capacity of its disk tier within a day."
          runbook_url: docs/operations/troubleshooting.md#hearthdrivewear

  - name: hearth-routing
    rules:
      - alert: HearthEnginesNotSharing
        expr: max by (job, code) (hearth_finding{code=~"engine_off|engine_alone|engine_limited|prompts_unusable|loads_failing"}) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Engines gain less from Hearth than they could ({{ $labels.code }})."
          runbook_url: docs/operations/troubleshooting.md#hearthenginesnotsharing
      - alert: HearthEngineEventsDisconnected
        expr: max by (job) (hearth_finding{code="engine_events_disconnected"}) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The router receives no KV events from some registered engines."
          runbook_url: docs/operations/troubleshooting.md#hearthengineeventsdisconnected
      - alert: HearthRouterMemoryFull
        expr: max by (job) (hearth_finding{code="router_memory_full"}) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The router forgets blocks that engines still hold."
          runbook_url: docs/operations/troubleshooting.md#hearthroutermemoryfull
      - alert: HearthGatewayEngineDown
        expr: hearth_gateway_engines{state="down"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The gateway {{ $labels.instance }} cannot use {{ $value }} engines."
          runbook_url: docs/operations/troubleshooting.md#hearthgatewayenginedown
      - alert: HearthGatewayErrors
        expr: >
          sum by (job, instance) (rate(hearth_gateway_requests_total{status=~"Bad Gateway|Service Unavailable"}[5m]))
            / sum by (job, instance) (rate(hearth_gateway_requests_total[5m])) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to the gateway {{ $labels.instance }} fail."
          runbook_url: docs/operations/troubleshooting.md#hearthgatewayerrors
      - alert: HearthGatewayRequestsWaiting
        expr: hearth_gateway_open_requests{state="waiting"} > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} requests wait for an engine in the gateway {{ $labels.instance }}."
          runbook_url: docs/operations/troubleshooting.md#hearthgatewayrequestswaiting
      - alert: HearthGatewayWithoutRouter
        expr: >
          rate(hearth_gateway_placements_total{by="session"}[5m]) > 0
          unless ignoring (by) rate(hearth_gateway_placements_total{by="router"}[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "No router responds to the gateway {{ $labels.instance }}, which places requests by their session."
          runbook_url: docs/operations/troubleshooting.md#hearthgatewaywithoutrouter
