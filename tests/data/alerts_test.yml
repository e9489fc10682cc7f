# Cases for config/alerts.yml, run by `promtool test rules`. tests/integration/alerts/test_prometheus_rules.py demands for each alert one case in
# which it fires and one in which it does not. That test also adds the runbook's advice and `runbook_url` to the expected annotations.

evaluation_interval: 5m # each minute would take promtool four times as long

tests:
  # Two nodes show the same certificates: one alert each. `soon` is due; `short` is not, with two days to live.
  - interval: 1m
    input_series:
      - series: acme_manager_certificate_expiry{job="acme-manager",instance="a",issuer="le",owner="o",domain="soon",team="web"}
        values: 6.5x100
      - series: acme_manager_certificate_expiry{job="acme-manager",instance="b",issuer="le",owner="o",domain="soon",team="web"}
        values: 6.5x100
      - series: acme_manager_certificate_renewal_overdue_ratio{job="acme-manager",instance="a",issuer="le",owner="o",domain="soon"}
        values: 0.1x100
      - series: acme_manager_certificate_renewal_overdue_ratio{job="acme-manager",instance="b",issuer="le",owner="o",domain="soon"}
        values: 0.1x100
      - series: acme_manager_certificate_expiry{job="acme-manager",instance="a",issuer="le",owner="o",domain="short"}
        values: 2x100
      - series: acme_manager_certificate_renewal_overdue_ratio{job="acme-manager",instance="a",issuer="le",owner="o",domain="short"}
        values: 0x100
      - series: acme_manager_certificate_expiry{job="acme-manager",instance="a",issuer="le",owner="o",domain="long"}
        values: 30x100
      - series: acme_manager_certificate_expiry{job="acme-manager",instance="a",issuer="old",owner="o",domain="undated"}
        values: 3x100
    alert_rule_test:
      - alertname: CertificateExpiringSoon
        eval_time: 30m # not yet: it may be renewed at any moment
      - alertname: CertificateExpiringSoon
        eval_time: 90m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, issuer: le, owner: o, domain: soon, team: web}
            exp_annotations:
              summary: "Certificate soon expires in < 7 days"
              description: "The certificate for soon (issuer le, owner o) expires in 6.5 days, and its renewal is due."
          - exp_labels: {severity: warning, job: acme-manager, issuer: old, owner: o, domain: undated}
            exp_annotations:
              summary: "Certificate undated expires in < 7 days"
              description: "The certificate for undated (issuer old, owner o) expires in 3 days, and its renewal is due."
      - alertname: CertificateExpired
        eval_time: 90m

  # In Kubernetes, each node has a pod's name, too, and gets another one when it is replaced: still one alert, which goes on.
  - interval: 1m
    input_series:
      - series: acme_manager_certificate_renewal_overdue_ratio{job="acme-manager",instance="a",pod="n-a",issuer="le",owner="o",domain="x"}
        values: 0.5x29 stale
      - series: acme_manager_certificate_renewal_overdue_ratio{job="acme-manager",instance="b",pod="n-b",issuer="le",owner="o",domain="x"}
        values: _x25 0.5x100
    alert_rule_test:
      - alertname: CertificateRenewalLate
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, issuer: le, owner: o, domain: x}
            exp_annotations:
              summary: "Renewal of certificate x is overdue"
              description: "The certificate for x (issuer le, owner o) has not been renewed, and 50% of the time between its renewal date and its expiry has passed."

  # Due after an hour, expired a hundred minutes later. Two nodes show it, and it is one alert.
  - interval: 1m
    input_series:
      - series: acme_manager_certificate_renewal_overdue_ratio{job="acme-manager",instance="a",issuer="le",owner="o",domain="x"}
        values: 0x59 0+0.01x100 1x100
      - series: acme_manager_certificate_renewal_overdue_ratio{job="acme-manager",instance="b",issuer="le",owner="o",domain="x"}
        values: 0x59 0+0.01x100 1x100
      - series: acme_manager_certificate_expiry{job="acme-manager",instance="a",issuer="le",owner="o",domain="x",expires="then"}
        values: 0.1x159 0-0.01x100
    alert_rule_test:
      - alertname: CertificateRenewalLate
        eval_time: 80m
      - alertname: CertificateRenewalLate
        eval_time: 110m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, issuer: le, owner: o, domain: x}
            exp_annotations:
              summary: "Renewal of certificate x is overdue"
              description: "The certificate for x (issuer le, owner o) has not been renewed, and 50% of the time between its renewal date and its expiry has passed."
      - alertname: CertificateRenewalCritical
        eval_time: 110m
      - alertname: CertificateRenewalCritical
        eval_time: 140m
        exp_alerts:
          - exp_labels: {severity: critical, job: acme-manager, issuer: le, owner: o, domain: x}
            exp_annotations:
              summary: "Certificate x is about to expire without having been renewed"
              description: "The certificate for x (issuer le, owner o) has not been renewed, and 80% of the time between its renewal date and its expiry has passed."
      - alertname: CertificateExpired
        eval_time: 150m
      - alertname: CertificateExpired
        eval_time: 170m
        exp_alerts:
          - exp_labels: {severity: critical, job: acme-manager, issuer: le, owner: o, domain: x, expires: then}
            exp_annotations:
              summary: "Certificate x has expired"
              description: "The certificate for x (issuer le, owner o) expired at then."

  # In the first hour, nothing is to be expected; then one node sees an error ahead, and later both do.
  - interval: 1m
    input_series:
      - series: acme_manager_next_outage_timestamp_seconds{job="acme-manager",instance="a"}
        values: 9000000000x59 18000x300
      - series: acme_manager_next_outage_timestamp_seconds{job="acme-manager",instance="b"}
        values: 9000000000x80 18000x300
    alert_rule_test:
      - alertname: VisitorsNoticeSoon
        eval_time: 80m
      - alertname: VisitorsNoticeSoon
        eval_time: 120m
        exp_alerts:
          - exp_labels: {severity: critical, job: acme-manager}
            exp_annotations:
              summary: "A certificate outage has begun, or is predicted within a day"
              description: "Time until clients get TLS errors unless the problem is fixed: 3h 0m 0s."
      - alertname: VisitorsNoticeSoon
        eval_time: 330m # it has expired, and the alert stays
        exp_alerts:
          - exp_labels: {severity: critical, job: acme-manager}
            exp_annotations:
              summary: "A certificate outage has begun, or is predicted within a day"
              description: "Time until clients get TLS errors unless the problem is fixed: -30m 0s."

  # A CRL expires after four hours, and needs attention after one.
  - interval: 1m
    input_series:
      - series: acme_manager_host_crl_expiry_timestamp_seconds{job="acme-manager",instance="a",owner="o",host="gate",issuer="private"}
        values: 14400x130
      - series: acme_manager_host_crl_warning_timestamp_seconds{job="acme-manager",instance="a",owner="o",host="gate",issuer="private"}
        values: 3600x130
      - series: acme_manager_local_crl_expiry_timestamp_seconds{job="acme-manager-client",instance="gate",issuer="private"}
        values: 14400x130
      - series: acme_manager_local_crl_warning_timestamp_seconds{job="acme-manager-client",instance="gate",issuer="private"}
        values: 3600x130
    alert_rule_test:
      - alertname: HostCrlExpiresSoon
        eval_time: 55m
      - alertname: AgentCrlExpiresSoon
        eval_time: 55m
      - alertname: HostCrlExpiresSoon
        eval_time: 120m
        exp_alerts:
          - exp_labels: {severity: critical, job: acme-manager, owner: o, host: gate, issuer: private}
            exp_annotations: &crl_expires
              summary: "The CRL of private on gate is about to expire"
              description: "The CRL expires in 2h 0m 0s. Services that use this CRL will then reject all client certificates."
      - alertname: AgentCrlExpiresSoon
        eval_time: 120m
        exp_alerts:
          - exp_labels: {severity: critical, job: acme-manager-client, instance: gate, issuer: private}
            exp_annotations: *crl_expires

  # A first failure may pass; two causes are two alerts, and three certificates on two nodes are three.
  - interval: 1m
    input_series:
      - series: acme_manager_certificate_renewal_failures{job="acme-manager",instance="a",issuer="le",domain="x",cause="dns"}
        values: 1x20 2x40
      - series: acme_manager_certificate_renewal_failures{job="acme-manager",instance="b",issuer="le",domain="x",cause="dns"}
        values: 1x20 2x40
      - series: acme_manager_certificate_renewal_failures{job="acme-manager",instance="a",issuer="le",domain="y",cause="dns"}
        values: 5x60
      - series: acme_manager_certificate_renewal_failures{job="acme-manager",instance="a",issuer="le",domain="z",cause="caa"}
        values: 1x60
    alert_rule_test:
      - alertname: RenewalsFailing
        eval_time: 10m
      - alertname: RenewalsFailing
        eval_time: 50m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, issuer: le, cause: dns}
            exp_annotations:
              summary: "Renewals at issuer le are failing (cause: dns)"
              description: "2 certificates from issuer le have failed to renew at least twice in a row."

  # It fires until the certificate has another key.
  - interval: 1m
    input_series:
      - series: acme_manager_certificate_key_disclosed{job="acme-manager",instance="a",issuer="le",owner="o",domain="x",name=""}
        values: 1x60 _x60
      - series: acme_manager_certificate_key_disclosed{job="acme-manager",instance="b",issuer="le",owner="o",domain="x",name=""}
        values: 1x60 _x60
    alert_rule_test:
      - alertname: PrivateKeyDisclosed
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, issuer: le, owner: o, domain: x}
            exp_annotations:
              summary: "The private key of x was exposed"
              description: "The key was reported as compromised, or was pasted into a certificate request, where anyone who may list the certificates of o could read it."
      - alertname: PrivateKeyDisclosed
        eval_time: 2h

  # Each node says it of the same certificate.
  - interval: 1m
    input_series:
      - series: acme_manager_certificate_client_late{job="acme-manager",instance="a",issuer="le",owner="o",domain="x",name="x-1",client="Caddy/2.6.2"}
        values: 0x30 1x100
      - series: acme_manager_certificate_client_late{job="acme-manager",instance="b",issuer="le",owner="o",domain="x",name="x-1",client="Caddy/2.6.2"}
        values: 0x30 1x100
    alert_rule_test:
      - alertname: AcmeClientLate
        eval_time: 80m
      - alertname: AcmeClientLate
        eval_time: 2h
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, issuer: le, owner: o, domain: x, name: x-1, client: Caddy/2.6.2}
            exp_annotations:
              summary: "An ACME client has not renewed the certificate x"
              description: "The ACME client Caddy/2.6.2 (owner o) should have renewed this certificate by now."

  # Two hosts that are late get there; one that serves something else does not, whichever node is asked.
  - interval: 1m
    input_series:
      - series: acme_manager_certificate_hosts_outdated{job="acme-manager",instance="a",issuer="le",owner="o",domain="x",name=""}
        values: 0x20 2x330 0x150
      - series: acme_manager_certificate_hosts_outdated{job="acme-manager",instance="a",issuer="le",owner="o",domain="y",name=""}
        values: 0x500
      - series: acme_manager_certificate_hosts_not_served{job="acme-manager",instance="a",issuer="le",owner="o",domain="y",name=""}
        values: 0x109 1x400
      - series: acme_manager_certificate_hosts_not_served{job="acme-manager",instance="b",issuer="le",owner="o",domain="y",name=""}
        values: 0x109 1x400
    alert_rule_test:
      - alertname: CertificateNotDeployed
        eval_time: 5h
      - alertname: CertificateNotDeployed
        eval_time: 8h
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, issuer: le, owner: o, domain: y}
            exp_annotations:
              summary: "Certificate y is not deployed on all of its hosts"
              description: "1 hosts still have an old certificate for y (issuer le, owner o), or do not serve the installed certificate."

  # A leader, then none; a new one; then two.
  - interval: 1m
    input_series:
      - series: acme_manager_node_role{job="acme-manager",instance="a"}
        values: 1x9 0x9 1x19
      - series: acme_manager_node_role{job="acme-manager",instance="b"}
        values: 2x9 0x9 2x9 1x9
    alert_rule_test:
      - alertname: NoClusterLeader
        eval_time: 9m
      - alertname: NoClusterLeader
        eval_time: 14m # a change takes seconds, a restart less than five minutes
      - alertname: NoClusterLeader
        eval_time: 17m
        exp_alerts:
          - exp_labels: {severity: critical, job: acme-manager}
            exp_annotations:
              summary: "ACME Manager cluster has no leader"
              description: "Certificates can't be requested, renewed or changed."
      - alertname: TwoClusterLeaders
        eval_time: 25m
      - alertname: TwoClusterLeaders
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: critical, job: acme-manager}
            exp_annotations:
              summary: "2 ACME Manager nodes claim to be the leader"
              description: "More than one node has reported the leader role for two minutes."

  # Nothing is scraped at all.
  - interval: 1m
    alert_rule_test:
      - alertname: NoClusterLeader
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "ACME Manager cluster has no leader"
              description: "Certificates can't be requested, renewed or changed."

  # Of three nodes, one knows no leader: at first none does, later only that one.
  - interval: 1m
    input_series:
      - series: acme_manager_node_role{job="acme-manager",instance="a"}
        values: 0x9 1x30
      - series: acme_manager_node_role{job="acme-manager",instance="b"}
        values: 0x9 2x30
      - series: acme_manager_node_role{job="acme-manager",instance="c"}
        values: 0x40
    alert_rule_test:
      - alertname: LeaderUnreachable
        eval_time: 9m
      - alertname: LeaderUnreachable
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, instance: c}
            exp_annotations:
              summary: "c can't reach the leader"
              description: "Write requests to this node fail, and the node may be unable to vote in the next leader election."

  # Of three voters one goes after twenty minutes, another after forty.
  - interval: 1m
    input_series:
      - series: up{job="acme-manager",instance="a"}
        values: 1x60
      - series: up{job="acme-manager",instance="b"}
        values: 1x19 0x40
      - series: up{job="acme-manager",instance="c"}
        values: 1x39 0x20
      - series: acme_manager_ring_voters{job="acme-manager",instance="a"}
        values: 3x60
    alert_rule_test:
      - alertname: ACMEManagerDown
        eval_time: 19m
      - alertname: QuorumAtRisk
        eval_time: 19m
      - alertname: QuorumAtRisk
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager}
            exp_annotations:
              summary: "ACME Manager loses its quorum if one more node fails"
              description: "At least one node is down, and 2 are up. Without a quorum, renewals stop until a remaining node becomes the leader."
      - alertname: QuorumLost
        eval_time: 35m
      - alertname: ACMEManagerDown
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: critical, job: acme-manager, instance: b}
            exp_annotations:
              summary: "ACME Manager instance b is down"
              description: "Prometheus has not been able to scrape this node for 5 minutes."
      - alertname: QuorumLost
        eval_time: 45m
        exp_alerts:
          - exp_labels: {severity: critical, job: acme-manager}
            exp_annotations:
              summary: "Only 1 ACME Manager nodes are up, which is not a majority"
              description: "The cluster has lost its quorum: certificates can be read, but not issued or renewed."

  # A cluster of one, and one of five with a node down: neither is at risk.
  - interval: 1m
    input_series:
      - series: up{job="acme-manager",instance="a"}
        values: 1x60
      - series: acme_manager_ring_voters{job="acme-manager",instance="a"}
        values: 1x60
    alert_rule_test:
      - alertname: QuorumAtRisk
        eval_time: 50m
      - alertname: QuorumLost
        eval_time: 50m
  - interval: 1m
    input_series:
      - series: up{job="acme-manager",instance="a"}
        values: 1x60
      - series: up{job="acme-manager",instance="b"}
        values: 1x60
      - series: up{job="acme-manager",instance="c"}
        values: 1x60
      - series: up{job="acme-manager",instance="d"}
        values: 1x60
      - series: up{job="acme-manager",instance="e"}
        values: 0x60
      - series: acme_manager_ring_voters{job="acme-manager",instance="a"}
        values: 5x60
    alert_rule_test:
      - alertname: QuorumAtRisk
        eval_time: 50m

  # The clock of one node goes ahead by a minute; the other's is right.
  - interval: 1m
    input_series:
      - series: acme_manager_node_time_seconds{job="acme-manager",instance="a"}
        values: 0+60x20 1320+60x20
      - series: acme_manager_node_time_seconds{job="acme-manager",instance="b"}
        values: 0+60x40
    alert_rule_test:
      - alertname: ClockOff
        eval_time: 19m
      - alertname: ClockOff
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, instance: a}
            exp_annotations:
              summary: "The clock of a is off by 1m 0s"
              description: "The node's clock differs from the clock of Prometheus."

  - interval: 1m
    input_series:
      - series: acme_manager_plain_http_refused_clients{job="acme-manager",instance="a"}
        values: 0x100
      - series: acme_manager_plain_http_refused_clients{job="acme-manager",instance="b"}
        values: 1x100
      - series: acme_manager_state_loaded{job="acme-manager",instance="a"}
        values: 1x100
      - series: acme_manager_state_loaded{job="acme-manager",instance="b"}
        values: 0x100
      - series: acme_manager_dependency_error{job="acme-manager",instance="a",part="dns route53"}
        values: 1x100
      - series: acme_manager_dependency_error{job="acme-manager",instance="a",part="forwarding"}
        values: 0x100
      - series: acme_manager_issuer_config_error{job="acme-manager",instance="a",issuer="le"}
        values: 1x100
      - series: acme_manager_issuer_config_error{job="acme-manager",instance="b",issuer="le"}
        values: 0x100
      - series: acme_manager_issuer_config_error{job="acme-manager",instance="a",issuer="other"}
        values: 0x100
      - series: acme_manager_issuer_withdrawn_profile_certificates{job="acme-manager",instance="a",issuer="le"}
        values: 3x100
      - series: acme_manager_issuer_withdrawn_profile_certificates{job="acme-manager",instance="b",issuer="other"}
        values: 0x100
      - series: acme_manager_renewal_windows_moved_total{job="acme-manager",instance="a",issuer="le"}
        values: 0x10 500x90
      - series: acme_manager_renewal_windows_moved_total{job="acme-manager",instance="a",issuer="other"}
        values: 0x10 5x90
      - series: acme_manager_issuer_incomplete_chains_total{job="acme-manager",instance="a",issuer="le"}
        values: 0x10 1x90
      - series: acme_manager_issuer_incomplete_chains_total{job="acme-manager",instance="a",issuer="other"}
        values: 0x100
      - series: acme_manager_config_error{job="acme-manager",instance="a"}
        values: 0x50 1x50
    alert_rule_test:
      - alertname: ProfileWithdrawn
        eval_time: 5m
      - alertname: ProfileWithdrawn
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, issuer: le}
            exp_annotations:
              summary: "Issuer le no longer offers a profile that 3 certificates use"
              description: "These certificates can't be renewed."
      - alertname: RenewalWindowsMoved
        eval_time: 5m
      - alertname: RenewalWindowsMoved
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: acme-manager, issuer: le}
            exp_annotations:
              summary: "Issuer le asks for early renewal of many certificates"
              description: "Within an hour, the CA has brought forward the renewal windows (ARI) of at least ten certificates."
      - alertname: ChainIncomplete
        eval_time: 5m
      - alertname: ChainIncomplete
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, issuer: le}
            exp_annotations:
              summary: "Issuer le sends certificates that clients reject"
              description: "Clients can't verify at least one certificate that was issued in the last day."
      - alertname: NodeNotLoaded
        eval_time: 5m
      - alertname: NodeNotLoaded
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, instance: b}
            exp_annotations:
              summary: "b has not loaded the certificates and tokens yet"
              description: "The node responds with 503 until a leader has read all data from storage. See /ready on the node, and the leader's log."
      - alertname: PlainHttpRefused
        eval_time: 3m
      - alertname: PlainHttpRefused
        eval_time: 90m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, instance: b}
            exp_annotations:
              summary: "b refuses to send private keys over plain HTTP"
              description: "1 clients can't get their private keys or a backup. The Overview page lists these clients."
      - alertname: DependencyFailing
        eval_time: 5m
      - alertname: DependencyFailing
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, instance: a, part: dns route53}
            exp_annotations:
              summary: "A dependency of a is failing: dns route53"
              description: "Requests or renewals that need this dependency may fail."
      - alertname: IssuerUnhealthy
        eval_time: 5m
      - alertname: IssuerUnhealthy
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, issuer: le}
            exp_annotations:
              summary: "Issuer le health check failing"
              description: "For 10 minutes, at least one node has been unable to use this CA."
      - alertname: ConfigError
        eval_time: 50m
      - alertname: ConfigError
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, instance: a}
            exp_annotations:
              summary: "a can't use its config.yml"
              description: "The node's log lists every error."

  # One warning has passed, another comes again and again. An error counts at once, also the first of its kind.
  - interval: 1m
    input_series:
      - series: acme_manager_log_warnings_total{job="acme-manager",instance="a",level="warn",caller="dns.writer"}
        values: 0x100 1x200
      - series: acme_manager_log_warnings_total{job="acme-manager",instance="b",level="warn",caller="dns.writer"}
        values: 0x200 1+1x100
      - series: acme_manager_log_warnings_total{job="acme-manager",instance="c",level="error",caller="api.tls"}
        values: _x300 1x300
    alert_rule_test:
      - alertname: LogWarns
        eval_time: 120m
      - alertname: LogWarns
        eval_time: 230m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, instance: b, level: warn, caller: dns.writer}
            exp_annotations:
              summary: "b logs errors or repeated warnings"
              description: "The messages come from dns.writer, and no other alert covers them. The Cluster page shows their text."
      - alertname: LogWarns
        eval_time: 330m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, instance: c, level: error, caller: api.tls}
            exp_annotations:
              summary: "c logs errors or repeated warnings"
              description: "The messages come from api.tls, and no other alert covers them. The Cluster page shows their text."
      - alertname: LogWarns
        eval_time: 400m

  # From the fiftieth minute the nodes use different files, and one waits for a restart.
  - interval: 1m
    input_series:
      - series: acme_manager_config_hash{job="acme-manager",instance="a"}
        values: 7x200
      - series: acme_manager_config_hash{job="acme-manager",instance="b"}
        values: 7x50 8x150
      - series: acme_manager_build_info{job="acme-manager",instance="a",version="2",revision="r"}
        values: 1x200
      - series: acme_manager_build_info{job="acme-manager",instance="b",version="2",revision="r"}
        values: 1x200
      - series: acme_manager_config_restart_required{job="acme-manager",instance="b"}
        values: 0x50 1x150
    alert_rule_test:
      - alertname: ConfigDiffers
        eval_time: 100m
      - alertname: ConfigNeedsRestart
        eval_time: 100m
      - alertname: ConfigDiffers
        eval_time: 120m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, version: "2", revision: r}
            exp_annotations:
              summary: "The ACME Manager nodes do not use the same config.yml"
              description: "The settings that apply to a certificate depend on which node is the leader."
      - alertname: ConfigNeedsRestart
        eval_time: 120m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, instance: b}
            exp_annotations:
              summary: "b must be restarted to apply its config.yml"
              description: "The node's log lists the changed settings that are only read at startup."

  # An upgrade, node by node: a node of another release computes another hash of the same file.
  - interval: 1m
    input_series:
      - series: acme_manager_config_hash{job="acme-manager",instance="a"}
        values: 7x200
      - series: acme_manager_config_hash{job="acme-manager",instance="b"}
        values: 8x200
      - series: acme_manager_build_info{job="acme-manager",instance="a",version="2",revision="r"}
        values: 1x200
      - series: acme_manager_build_info{job="acme-manager",instance="b",version="1",revision="q"}
        values: 1x200
    alert_rule_test:
      - alertname: ConfigDiffers
        eval_time: 120m

  # Of two clusters with jobs of their own, one is gone as a whole. So is a host with an agent.
  - interval: 1m
    input_series:
      - series: up{job="acme-manager-client",instance="laptop"}
        values: 1x9 0x30
      - series: up{job="acme-manager-east",instance="a"}
        values: 1x9 0x30
      - series: up{job="acme-manager-west",instance="b"}
        values: 1x40
      - series: acme_manager_node_role{job="acme-manager-west",instance="b"}
        values: 1x40
    alert_rule_test:
      - alertname: ACMEManagerDown
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical, job: acme-manager-east, instance: a}
            exp_annotations:
              summary: "ACME Manager instance a is down"
              description: "Prometheus has not been able to scrape this node for 5 minutes."

  # The only node, or the leader, is not reached for a moment, again and again.
  - interval: 1m
    input_series:
      - series: acme_manager_certificate_hosts_outdated{job="acme-manager",instance="a",issuer="le",owner="o",domain="x",name=""}
        values: 1x200 stale 1x200 stale 1x30
      - series: acme_manager_certificates_unrevoked{job="acme-manager",instance="a",state="unanswered"}
        values: 3x200 stale 3x200 stale 3x30
      - series: acme_manager_renewals_deferred{job="acme-manager",instance="a",issuer="le"}
        values: 9x200 stale 9x200 stale 9x30
    alert_rule_test:
      - alertname: CertificateNotDeployed
        eval_time: 7h
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, issuer: le, owner: o, domain: x}
            exp_annotations:
              summary: "Certificate x is not deployed on all of its hosts"
              description: "1 hosts still have an old certificate for x (issuer le, owner o), or do not serve the installed certificate."
      - alertname: RevocationsWaiting
        eval_time: 7h
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager}
            exp_annotations:
              summary: "3 certificates have not been revoked yet"
              description: "The revocations were requested, but the CA has not responded for hours."
      - alertname: IssuerBudgetExhausted
        eval_time: 7h
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, issuer: le}
            exp_annotations:
              summary: "Renewals at issuer le are delayed by its rate limits"
              description: "9 certificates are due for renewal, but are held back to stay within the CA's rate limits."

  # Three certificates wait for a CA that does not answer; it has refused another for good.
  - interval: 1m
    input_series:
      - series: acme_manager_certificates_unrevoked{job="acme-manager",instance="a",state="unanswered"}
        values: 3x430
      - series: acme_manager_certificates_unrevoked{job="acme-manager",instance="b",state="unanswered"}
        values: 0x430
      - series: acme_manager_certificates_unrevoked{job="other",instance="a",state="refused"}
        values: 1x430
    alert_rule_test:
      - alertname: RevocationsWaiting
        eval_time: 5h
      - alertname: RevocationsWaiting
        eval_time: 7h
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager}
            exp_annotations:
              summary: "3 certificates have not been revoked yet"
              description: "The revocations were requested, but the CA has not responded for hours."

  # Once a day, the leader looks for what CAs have revoked.
  - interval: 1m
    input_series:
      - series: acme_manager_crl_lookups_total{job="acme-manager",instance="a",issuer="zerossl",result="revoked"}
        values: 0x60 2x200
      - series: acme_manager_crl_lookups_total{job="acme-manager",instance="a",issuer="zerossl",result="good"}
        values: 0x60 70x200
    alert_rule_test:
      - alertname: RevokedByCa
        eval_time: 50m
      - alertname: RevokedByCa
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, issuer: zerossl}
            exp_annotations:
              summary: "Issuer zerossl has revoked certificates"
              description: "The CA's CRL lists certificates that this server manages."

  # The leader is another one after two hours; what waits goes on waiting.
  - interval: 1m
    input_series:
      - series: acme_manager_renewals_deferred{job="acme-manager",instance="a",issuer="le"}
        values: 12x120 0x400
      - series: acme_manager_renewals_deferred{job="acme-manager",instance="b",issuer="le"}
        values: 0x120 9x400
      - series: acme_manager_renewals_deferred{job="acme-manager",instance="a",issuer="other"}
        values: 3x60 0x400
    alert_rule_test:
      - alertname: IssuerBudgetExhausted
        eval_time: 350m
      - alertname: IssuerBudgetExhausted
        eval_time: 370m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, issuer: le}
            exp_annotations:
              summary: "Renewals at issuer le are delayed by its rate limits"
              description: "9 certificates are due for renewal, but are held back to stay within the CA's rate limits."

  # At the start the CA asks for three hours' patience, another for half an hour.
  - interval: 1m
    input_series:
      - series: acme_manager_issuer_paused_until_timestamp_seconds{job="acme-manager",instance="a",issuer="le"}
        values: 10800x200
      - series: acme_manager_issuer_paused_until_timestamp_seconds{job="acme-manager",instance="b",issuer="le"}
        values: 10800x200
      - series: acme_manager_issuer_paused_until_timestamp_seconds{job="acme-manager",instance="a",issuer="other"}
        values: 1800x30 0x170
    alert_rule_test:
      - alertname: IssuerPaused
        eval_time: 50m
      - alertname: IssuerPaused
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, issuer: le}
            exp_annotations:
              summary: "Issuer le has asked this server to pause its orders"
              description: "The CA responded with rateLimited or Retry-After. Orders resume at 1970-01-01 03:00:00 +0000 UTC. For details, call GET /api/v1/issuers."
      - alertname: IssuerPaused
        eval_time: 190m

  # The leader renews for half an hour, then it only leads; a second cluster has no leader.
  - interval: 1m
    input_series:
      - series: acme_manager_node_role{job="acme-manager",instance="a"}
        values: 1x100
      - series: acme_manager_worker_interval_seconds{job="acme-manager",instance="a",worker="renewal"}
        values: 1800x30 stale
      - series: acme_manager_node_role{job="other",instance="o"}
        values: 2x100
    alert_rule_test:
      - alertname: RenewalsNotRunning
        eval_time: 40m
      - alertname: RenewalsNotRunning
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: critical, job: acme-manager}
            exp_annotations:
              summary: "No ACME Manager node is renewing certificates"
              description: "The renewal worker is not running on the leader. Check /ready on the leader: it may still be reading from storage."

  # One failure is no outage; reads that fail minute by minute are.
  - interval: 1m
    input_series:
      - series: acme_manager_vault_get_secret_failed_total{job="acme-manager",instance="a"}
        values: 0x10 1x30 1+1x30
      - series: acme_manager_vault_put_secret_failed_total{job="acme-manager",instance="a"}
        values: 0x70
      - series: acme_manager_vault_delete_secret_failed_total{job="acme-manager",instance="a"}
        values: 0x70
      - series: acme_manager_vault_login_failed_total{job="acme-manager",instance="a"}
        values: 0x70
    alert_rule_test:
      - alertname: VaultFailing
        eval_time: 30m
      - alertname: VaultFailing
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: critical, job: acme-manager, instance: a}
            exp_annotations:
              summary: "a can't use Vault"
              description: "Storage operations or logins have failed for 10 minutes, so renewals are on hold. /ready on the node shows the cause."

  # Two long delays are no problem; one each minute is.
  - interval: 1m
    input_series:
      - series: acme_manager_event_loop_delay_seconds_count{job="acme-manager",instance="a"}
        values: 0+600x60
      - series: acme_manager_event_loop_delay_seconds_bucket{job="acme-manager",instance="a",le="1.0"}
        values: 0+600x20 12598+600x10 19197+599x28
    alert_rule_test:
      - alertname: EventLoopBlocked
        eval_time: 28m
      - alertname: EventLoopBlocked
        eval_time: 50m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, instance: a}
            exp_annotations:
              summary: "a stalls repeatedly"
              description: "The node's event loop was blocked for more than a second 10 times in 10 minutes. During a stall, the node answers no requests and may lose leadership."

  - interval: 1m
    input_series:
      - series: acme_manager_ring_storage_refused{job="acme-manager",instance="a"}
        values: 0x10 1x10
      - series: acme_manager_storage_setbacks_total{job="acme-manager",instance="a"}
        values: 0x10 1x10
    alert_rule_test:
      - alertname: StorageRefused
        eval_time: 10m
      - alertname: StorageRefused
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: acme-manager, instance: a}
            exp_annotations:
              summary: "a can't use its storage"
              description: "The node's storage is not the cluster's storage, or holds data of a newer version. /ready on the node shows which."
      - alertname: StorageWentBack
        eval_time: 10m
      - alertname: StorageWentBack
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, instance: a}
            exp_annotations:
              summary: "Vault was restored from a snapshot"
              description: "Recent certificates and tokens may be lost. /ready and the log of a list the differences."

  # An hourly backup was made once, after ten minutes; node `b` has not read of it. Nobody makes any in the other cluster.
  # In the new one, none has succeeded: the metric is 0, but this test begins in 1970.
  - interval: 1m
    input_series:
      - series: acme_manager_backup_last_success_timestamp_seconds{job="acme-manager",instance="a"}
        values: 600x200
      - series: acme_manager_backup_interval_seconds{job="acme-manager",instance="a"}
        values: 3600x200
      - series: acme_manager_backup_last_success_timestamp_seconds{job="acme-manager",instance="b"}
        values: NaN+0x200
      - series: acme_manager_backup_interval_seconds{job="acme-manager",instance="b"}
        values: NaN+0x200
      - series: acme_manager_backup_last_success_timestamp_seconds{job="new",instance="d"}
        values: -1800000000x200
      - series: acme_manager_backup_interval_seconds{job="new",instance="d"}
        values: 3600x200
      - series: acme_manager_backup_last_success_timestamp_seconds{job="other",instance="c"}
        values: 0x200
      - series: acme_manager_backup_interval_seconds{job="other",instance="c"}
        values: 0x200
    alert_rule_test:
      - alertname: BackupMissing
        eval_time: 59m
      - alertname: BackupMissing
        eval_time: 150m
        exp_alerts:
          - exp_labels: {severity: warning, job: new}
            exp_annotations:
              summary: "No backup of ACME Manager has succeeded yet"
              description: "The scheduled backup is overdue."
      - alertname: BackupMissing
        eval_time: 170m # 10 + 90 + 60, and some
        exp_alerts:
          - exp_labels: {severity: warning, job: new}
            exp_annotations:
              summary: "No backup of ACME Manager has succeeded yet"
              description: "The scheduled backup is overdue."
          - exp_labels: {severity: warning, job: acme-manager}
            exp_annotations:
              summary: "The last backup of ACME Manager is 2h 40m 0s old"
              description: "The scheduled backup is overdue."

  # `mail` is never reached, `chat` once in a while.
  - interval: 1m
    input_series:
      - series: acme_manager_notifications_failed_total{job="acme-manager",instance="a",receiver="mail"}
        values: 1+1x30
      - series: acme_manager_notifications_failed_total{job="acme-manager",instance="a",receiver="chat"}
        values: 1+1x30
      - series: acme_manager_notifications_sent_total{job="acme-manager",instance="a",receiver="chat"}
        values: 1+1x30
    alert_rule_test:
      - alertname: NotificationsFailing
        eval_time: 3m
      - alertname: NotificationsFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, receiver: mail}
            exp_annotations:
              summary: "ACME Manager can't send notifications to mail"
              description: "This receiver is not being notified of alerts."

  # `ok` works each ten minutes, `hangs` did once, `never` has never come to an end; `off` ran on a former leader.
  - interval: 1m
    input_series:
      - series: acme_manager_worker_interval_seconds{job="acme-manager",instance="a",worker="ok"}
        values: 600x200
      - series: acme_manager_worker_last_success_timestamp_seconds{job="acme-manager",instance="a",worker="ok"}
        values: 0+60x200
      - series: acme_manager_worker_interval_seconds{job="acme-manager",instance="a",worker="hangs"}
        values: 600x200
      - series: acme_manager_worker_last_success_timestamp_seconds{job="acme-manager",instance="a",worker="hangs"}
        values: 0+60x60 3600x140
      - series: acme_manager_worker_interval_seconds{job="acme-manager",instance="a",worker="off"}
        values: 600x60 stale
      - series: acme_manager_worker_last_success_timestamp_seconds{job="acme-manager",instance="a",worker="off"}
        values: 0+60x60 stale
    alert_rule_test:
      - alertname: WorkerNotRunning
        eval_time: 100m # 60 + 3 x 10 + 10
      - alertname: WorkerNotRunning
        eval_time: 120m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, instance: a, worker: hangs}
            exp_annotations:
              summary: "Worker hangs on a has not completed a run"
              description: "The worker has had no successful run for three intervals plus ten minutes."

  # One failure is made good by the next attempt; a storage that takes nothing is not.
  - interval: 1m
    input_series:
      - series: acme_manager_audit_store_failures_total{job="acme-manager",instance="a"}
        values: 0x9 1x60
      - series: acme_manager_audit_store_failures_total{job="acme-manager",instance="b"}
        values: 0x30 0+2x60
    alert_rule_test:
      - alertname: AuditLogNotStored
        eval_time: 30m
      - alertname: AuditLogNotStored
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: warning, job: acme-manager, instance: b}
            exp_annotations:
              summary: "b can't store the audit log"
              description: "Audit entries are buffered on the node (on disk if common.rootpath_certificate is set). Beyond 1,000 entries, they are only written to the node's log."
