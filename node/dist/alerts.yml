# Alert rules for Prometheus. `pontoon status` on the affected node says what to do; docs/reference/health.md lists the codes.
groups:
  - name: pontoon
    rules:
      # A target is a node if its job is named after pontoon, or if it has exported pontoon's metrics within a day.
      - alert: PontoonDown
        expr: |
          up{job=~".*pontoon.*"} == 0
          or (up == 0 and on (job, instance) last_over_time(pontoon_build_info[1d]))
        for: 30s
        labels: { severity: critical }
        annotations: { summary: "pontoon on {{ $labels.instance }} cannot be scraped" }
      - alert: PontoonAbsent
        expr: absent(pontoon_build_info)
        for: 5m
        labels: { severity: critical }
        annotations: { summary: "no pontoon node is being scraped" }
      - alert: PontoonCritical
        expr: |
          pontoon_health{code=~"no-quorum|no-leader|no-lease|digest-mismatch|log-stopped|hung|disk-full|steering"} == 1
          or pontoon_health{code=~"steering-filter|steering-reception|tun-down|cut-off|segments-unowned"} == 1
          or pontoon_health{code=~"config-unusable|certificate-expired|removed|evacuated|taken-out|hook-failed"} == 1
        for: 10s
        labels: { severity: critical }
        annotations: { summary: "pontoon on {{ $labels.instance }}: {{ $labels.code }}" }
      - alert: PontoonWarning
        expr: |
          pontoon_health{code=~"config-not-enforced|steering-settings|neighbour-proxy|snat|guard-missing|route-conflict|dynamic-routes"} == 1
          or pontoon_health{code=~"snat-exhausted|conntrack-full|forged-sources|address-lost"} == 1
          or pontoon_health{code=~"radius-unavailable|radius-port|ocsp-unavailable|certificates-unenforced|certificates-unrecorded"} == 1
          or pontoon_health{code=~"firewall-drops|firewall-blocks|asymmetric-routing|address-conflict|settings-differ"} == 1
          or pontoon_health{code=~"not-a-member|no-spare-node|even-voters|tunnel-down|node-down|catching-up"} == 1
          or pontoon_health{code=~"log-unverified|stale-sas|rotating|voter-lagging|starting|disk-slow|block-waits"} == 1
          or pontoon_health{code=~"history-damaged|history-stopped|snapshot-damaged|node-reverted|segment-failing"} == 1
          or pontoon_health{code=~"path-down|unreachable|check-failed|node-cut-off|node-faulty|link-faulty"} == 1
          or pontoon_health{code=~"queue-drops|half-open-flood|actor-restarted|capability-missing|clocks-differ"} == 1
          or pontoon_health{code=~"certificate-expiring|ca-expired|ca-expiring|pool-full|pool-nearly-full"} == 1
          or pontoon_health{code=~"api-certificate|forwarding-lossy|radius-rejections|radius-unenforced|radius-names-trusted"} == 1
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "pontoon on {{ $labels.instance }}: {{ $labels.code }}" }
      - alert: PontoonRevocations
        expr: pontoon_health{code=~"revocations-missing|revocations-ending|revocations-postdated|revocations-unchecked"} == 1
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "pontoon on {{ $labels.instance }}: {{ $labels.code }}" }
      - alert: PontoonDigestMismatch
        expr: max(pontoon_state_digest_mismatch) > 0
        labels: { severity: critical }
        annotations: { summary: "pontoon nodes have different state at the same log index" }
      # A cluster of one node has no spare voter either, but does not raise this code.
      - alert: PontoonNoSpareNode
        expr: min(pontoon_quorum_spare_nodes and ignoring (code) pontoon_health{code="no-spare-node"} == 1) == 0
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "the next node failure stops the gateway" }
      - alert: PontoonSlowCommit
        expr: histogram_quantile(0.99, sum by (le) (rate(pontoon_raft_commit_seconds_bucket[5m]))) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "commits take more than 50 ms, which delays tunnel setup and rekeying" }
      - alert: PontoonBlockWaits
        expr: rate(pontoon_esp_block_waits_total[5m]) > 1
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "packets wait for ESP sequence numbers: commits are too slow for this traffic" }
      - alert: PontoonQueueDrops
        expr: sum by (queue) (rate(pontoon_queue_dropped_total[5m])) > 0
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "the queue {{ $labels.queue }} overflows" }
      - alert: PontoonHalfOpenFlood
        expr: sum(pontoon_ike_half_open) > 1000
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "more than 1,000 IKE SAs are half-open" }
