# Prometheus alerting rules for ACME Manager; see docs/monitoring.md. They expect a job whose name begins with `acme-manager`.
#
# Every node exports every certificate, so `without (instance, pod)` reduces certificate alerts to one per cluster; add other
# labels that differ between your targets. What has to last for hours looks back 15 minutes, or a single scrape that fails
# would begin that time anew. Rules named as in the Go program's guide are its rules, corrected.
groups:
  - name: acme-manager-certificates
    interval: 30s
    rules:
      # From that guide, but silent until the renewal is due: some certificates are valid for only six days.
      - alert: CertificateExpiringSoon
        expr: |
          min without (instance, pod) (acme_manager_certificate_expiry) < 7
          unless on (job, issuer, owner, domain, name)
            max by (job, issuer, owner, domain, name) (acme_manager_certificate_renewal_overdue_ratio) == 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "Certificate {{ $labels.domain }} expires in < 7 days"
          description: "Certificate for {{ $labels.domain }} from {{ $labels.issuer }} of {{ $labels.owner }} expires in {{ $value | humanize }} days, and its renewal is due. The certificate's page says why, and what to do; so does `renewal` in GET /api/v1/certificate/metadata."

      # The time between renewal date and expiry is for retries. This is the used part of it, whatever the lifetime.
      - alert: CertificateRenewalLate
        expr: max without (instance, pod) (acme_manager_certificate_renewal_overdue_ratio) > 0.25
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Certificate {{ $labels.domain }} should have been renewed"
          description: "{{ $value | humanizePercentage }} of the time between renewal date and expiry of the certificate for {{ $labels.domain }} from {{ $labels.issuer }} ({{ $labels.owner }}) has passed. The certificate's page says why, and what to do; so does `renewal` in GET /api/v1/certificate/metadata."

      # The server can't renew these: nobody would fetch the result, and the key is on the client's host.
      - alert: AcmeClientLate
        expr: max without (instance, pod) (acme_manager_certificate_client_late) > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The ACME client with the certificate {{ $labels.domain }} has not renewed it"
          description: "{{ $labels.client }} of {{ $labels.owner }} should have renewed it by now. Check the log of the client on its host. If nobody needs the certificate any more, delete it."

      - alert: CertificateRenewalCritical
        expr: max without (instance, pod) (acme_manager_certificate_renewal_overdue_ratio) > 0.6
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "Certificate {{ $labels.domain }} is about to expire without having been renewed"
          description: "{{ $value | humanizePercentage }} of the time between renewal date and expiry of the certificate for {{ $labels.domain }} from {{ $labels.issuer }} ({{ $labels.owner }}) has passed. The certificate's page says why, and what to do; so does `renewal` in GET /api/v1/certificate/metadata."

      - alert: CertificateExpired
        expr: min without (instance, pod) (acme_manager_certificate_expiry) <= 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Certificate {{ $labels.domain }} has expired"
          description: "The certificate for {{ $labels.domain }} from {{ $labels.issuer }} of {{ $labels.owner }} expired at {{ $labels.expires }}. The certificate's page says why, and what to do; so does `renewal` in GET /api/v1/certificate/metadata."

      # Whatever leads to it: a certificate, a CA, storage, a token, or a host that is silent.
      - alert: VisitorsNoticeSoon
        expr: min without (instance, pod) (acme_manager_next_outage_timestamp_seconds) - time() < 86400
        for: 30m
        labels:
          severity: critical
        annotations:
          summary: "Visitors see errors, or will in less than a day if nobody does anything"
          description: "It is {{ $value | humanizeDuration }} until then. The home page and GET /api/v1/forecast say which certificate is the first. The certificate's page says why, and what to do; so does `renewal` in GET /api/v1/certificate/metadata."

      # One alert per cause, not per certificate: when a CA or a DNS server fails, thousands of renewals do.
      - alert: RenewalsFailing
        expr: |
          max by (job, issuer, cause) (
            count by (job, instance, issuer, cause) (acme_manager_certificate_renewal_failures >= 2)
          )
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Renewals at {{ $labels.issuer }} are failing ({{ $labels.cause }})"
          description: "{{ $value }} certificates from {{ $labels.issuer }} have failed to renew at least twice in a row; cause: {{ $labels.cause }}. The certificate's page says why, and what to do; so does `renewal` in GET /api/v1/certificate/metadata."

      # Agents fetch new certificates within seconds if they are notified, otherwise within one interval.
      - alert: CertificateNotDeployed
        expr: |
          max by (job, issuer, owner, domain, name) (
            max_over_time(acme_manager_certificate_hosts_outdated[15m]) > 0
            or max_over_time(acme_manager_certificate_hosts_not_served[15m]) > 0
          )
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: "Certificate {{ $labels.domain }} is not in use everywhere"
          description: "{{ $value }} hosts of {{ $labels.owner }} still have an old certificate for {{ $labels.domain }} from {{ $labels.issuer }}, or do not serve the installed one. GET /api/v1/certificate/reports names them. The agent there has not installed the current one. To see why: `systemctl status acme-manager-client`."

      # From the hosts' last reports, so this rule also fires when an agent has stopped.
      - alert: HostCrlExpiresSoon
        expr: |
          max by (job, owner, host, issuer) (
            acme_manager_host_crl_expiry_timestamp_seconds - time()
            and acme_manager_host_crl_warning_timestamp_seconds <= time()
          )
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "The CRL of {{ $labels.issuer }} on {{ $labels.host }} is about to expire"
          description: "In {{ $value | humanizeDuration }}, services that use it refuse all clients. Run `acme-manager-client status` on the host, and start the agent if it has stopped. If the CRL of an offline root expires, load a new one with `acme-manager-server storage ca-signed root.crl`. Dismiss a host that no longer exists."

      # From the agents' own metrics, so this rule also fires when all servers are down.
      - alert: AgentCrlExpiresSoon
        expr: |
          acme_manager_local_crl_expiry_timestamp_seconds - time()
          and acme_manager_local_crl_warning_timestamp_seconds <= time()
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "The CRL of {{ $labels.issuer }} on {{ $labels.instance }} is about to expire"
          description: "In {{ $value | humanizeDuration }}, services that use it refuse all clients. Run `acme-manager-client status` on the host, and start the agent if it has stopped. If the CRL of an offline root expires, load a new one with `acme-manager-server storage ca-signed root.crl`. Dismiss a host that no longer exists."

      - alert: PrivateKeyDisclosed
        expr: max by (job, issuer, owner, domain, name) (acme_manager_certificate_key_disclosed) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The private key of {{ $labels.domain }} was disclosed"
          description: "Somebody pasted it into a request, where everybody who may list the certificates of {{ $labels.owner }} could read it. Renew it: the new certificate gets a new key. Then revoke earlier versions that are still valid, on its page."

      # Known from the CRLs of CAs that have no renewal information.
      - alert: RevokedByCa
        expr: sum by (job, issuer) (increase(acme_manager_crl_lookups_total{result="revoked"}[1h])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.issuer }} has revoked certificates"
          description: "They are being renewed; the leader's log names them: certificate revoked by its CA. Ask the CA why. If a private key has leaked, there is more to do. Renew it: the new certificate gets a new key. Then revoke earlier versions that are still valid, on its page."

      # Certificates that a CA has refused to revoke don't count: often it no longer knows them.
      - alert: RevocationsWaiting
        expr: max by (job) (max_over_time(acme_manager_certificates_unrevoked{state="unanswered"}[15m])) > 0
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} certificates have not been revoked yet"
          description: "Their revocation was requested, but their CAs have not answered for hours. The leader keeps trying until their CA answers. Its log names them: `journalctl -u acme-manager -g 'not revoked yet'`."

  - name: acme-manager-cluster
    interval: 30s
    rules:
      # The guide's rule could never fire: counting nodes with the role returns no data, not zero, if there are none.
      - alert: NoClusterLeader
        expr: sum by (job) (acme_manager_node_role == bool 1) == 0 or absent(acme_manager_node_role)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "ACME Manager cluster has no leader"
          description: "No certificate is requested, renewed or changed. `/ready` of each node says why it doesn't lead. Start those that are off: `systemctl start acme-manager`."

      # Nodes are not scraped at the same moment, so a change of leader may briefly show two.
      - alert: TwoClusterLeaders
        expr: sum by (job) (acme_manager_node_role == bool 1) > 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} ACME Manager nodes claim to be the leader"
          description: "They have said so for two minutes. Compare `/ring` on them: there are two clusters under one job, or the clocks or storage of some nodes are wrong. Only one of the two can write to storage."

      - alert: LeaderUnreachable
        expr: acme_manager_node_role == 0 and on (job) sum by (job) (acme_manager_node_role == bool 1) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} can't reach the leader"
          description: "Requests that change something fail at this node, and it may not help to elect the next leader. Give all nodes the same `ring_keys` and different names. Open port 7946 (UDP and TCP) and the API's between them. Each has to accept the others' TLS certificates, with `-server.tls-client-ca-file` also as those of clients."

      - alert: QuorumLost
        expr: |
          sum by (job) (up{job=~"acme-manager.*"})
            < floor(max by (job) (acme_manager_ring_voters) / 2) + 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Only {{ $value }} ACME Manager nodes are up, which is not a majority"
          description: "No node has taken over either, so certificates can be read but not issued or renewed. Start those that are missing on `/ring`: `systemctl start acme-manager`. Only if they are gone for good, and no other takes over by itself, start one with `-ring.force-new-cluster`, once: if the others still run, two leaders place orders."

      - alert: QuorumAtRisk
        expr: |
          sum by (job) (up{job=~"acme-manager.*"}) < max by (job) (acme_manager_ring_voters)
          and
          sum by (job) (up{job=~"acme-manager.*"}) - 1 < floor(max by (job) (acme_manager_ring_voters) / 2) + 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "ACME Manager has no majority if one more node fails"
          description: "{{ $value }} nodes are up. If only a minority is left, renewals stop until one of them takes over. Start the node again: `systemctl start acme-manager`. If it ends at once, `systemctl status acme-manager` says why; if it runs, its `/ready`. If it will not come back, forget it on the Cluster page once there is a leader: it counts as a voter until then."

      # The node says in its log, on /ready and on /ring which storage it has found instead, and what to do.
      - alert: StorageRefused
        expr: acme_manager_ring_storage_refused == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} can't use its storage"
          description: "It is not the cluster's storage, or its records are too new for the program: see /ready. If the node has another storage, correct `storage` in its config.yml, and restart it, but no others with that file, or, with embedded storage, stop it, run `acme-manager-server storage reset`, start it. To go on with that one instead, accept it (backups in the manual): what it lacks is lost."

      - alert: StorageWentBack
        expr: increase(acme_manager_storage_setbacks_total[1h]) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Vault was restored from a snapshot"
          description: "Newer certificates and tokens may be lost: see /ready, and the log of {{ $labels.instance }}. What is back is in use again: delete certificates and revoke tokens that should be gone. Renew what is older, and request again what is lost."

      # Both metrics are 0 unless `acme-manager-server backup` runs regularly, with -backup.interval.
      - alert: BackupMissing
        expr: |
          time() - max by (job) (acme_manager_backup_last_success_timestamp_seconds)
            > 1.5 * max by (job) (acme_manager_backup_interval_seconds > 0)
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ if gt $value 1e9 }}No backup of ACME Manager has succeeded yet{{ else }}The last backup of ACME Manager is {{ $value | humanizeDuration }} old{{ end }}"
          description: "The regular backup was not made in time. See why on the hosts that make it: `journalctl -u acme-manager-backup`."

      # One that is not sent is sent again, at first after 30 s, later after an hour.
      - alert: NotificationsFailing
        expr: |
          sum by (job, receiver) (increase(acme_manager_notifications_failed_total[3h])) > 2
          unless
          sum by (job, receiver) (increase(acme_manager_notifications_sent_total[3h])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "ACME Manager can't send messages to {{ $labels.receiver }}"
          description: "Problems are not told there. The page Notifications shows why, and can send a test message."

      # Agents can have jobs of such names, too, and their hosts be switched off.
      - alert: ACMEManagerDown
        expr: up{job=~"acme-manager.*",job!~"acme-manager-(client|agent).*"} == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "ACME Manager instance {{ $labels.instance }} is down"
          description: "Prometheus has had no metrics from it for 5 minutes. Start the node again: `systemctl start acme-manager`. If it ends at once, `systemctl status acme-manager` says why; if it runs, its `/ready`. If it will not come back, forget it on the Cluster page once there is a leader: it counts as a voter until then."

      - alert: NodeNotLoaded
        expr: acme_manager_state_loaded == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has not loaded the certificates and tokens yet"
          description: "It answers 503 until a leader has read everything from Vault: see /ready, and the log of the leader. If storage is off or sealed, start it, and unseal a Vault: `vault operator unseal`. Of embedded storage, `acme-manager-server storage status` says what is wrong."

      # Leases and renewal dates depend on the clock. This compares the node's time with the time of the scrape.
      - alert: ClockOff
        expr: abs(acme_manager_node_time_seconds - timestamp(acme_manager_node_time_seconds)) > 5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.instance }} is off by {{ $value | humanizeDuration }}"
          description: "Its time differs from that of Prometheus. See with `timedatectl` which of them is wrong, and correct that one. Leave the nodes running: all plans are made anew."

      # A leader that stands still for 1.3 s may lose its lease. Single delays happen, for example while a virtual machine is moved.
      - alert: EventLoopBlocked
        expr: |
          increase(acme_manager_event_loop_delay_seconds_count[10m])
          - ignoring (le) increase(acme_manager_event_loop_delay_seconds_bucket{le="1.0"}[10m])
          > 5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} stands still again and again"
          description: "Its tasks have waited for longer than a second {{ $value | humanize }} times within 10 minutes. Meanwhile it answers nobody, and may lose its leadership: it needs more CPU time. The log of that node says why: `journalctl -u acme-manager -p warning`."

      - alert: AuditLogNotStored
        expr: rate(acme_manager_audit_store_failures_total[5m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} can't store the audit log"
          description: "Entries wait on its disk, if common.rootpath_certificate is set, and beyond a thousand they are only in its log: docs/audit.md. If storage is off or sealed, start it, and unseal a Vault: `vault operator unseal`. Of embedded storage, `acme-manager-server storage status` says what is wrong."

      - alert: RingUnencrypted
        expr: acme_manager_ring_unencrypted == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "Anyone who can reach {{ $labels.instance }} can join the ring"
          description: "They can read, change and stop everything in it. Make a key: `openssl rand -base64 32`. Set `common.ring_keys` on all nodes to `[plaintext, KEY]`, then to `[KEY, plaintext]`, then to `[KEY]`, each once the log of every node has `configuration applied` for the one before."

      - alert: ApiUnencrypted
        expr: acme_manager_api_unencrypted == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "Anyone on the way to {{ $labels.instance }} can read tokens and private keys"
          description: "Its API has no TLS. Anybody on the way can read tokens, API keys and private keys. To change that without locking anybody out: `acme-manager-server init -tls`. If a proxy or the network protects them, set `tls.allow_plain_http`."

  - name: acme-manager-dependencies
    interval: 30s
    rules:
      - alert: DependencyFailing
        expr: acme_manager_dependency_error{part!="encryption"} > 0 # that has an alert of its own
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} lacks something it needs: {{ $labels.part }}"
          description: "Requests or renewals that need it fail. `/ready` of that node says what it is, and what helps."

      - alert: LogWarns
        expr: | # an error, or what comes again and again
          increase(acme_manager_log_warnings_total[10m]) > 0
          or increase(acme_manager_log_warnings_total{level="error"}[1h]) > 0
          or acme_manager_log_warnings_total{level="error"} unless acme_manager_log_warnings_total offset 1h
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The log of {{ $labels.instance }} says what nothing else tells"
          description: "The page Cluster has its words, which come from {{ $labels.caller }}. Mend what it names: `journalctl -u acme-manager -p warning` there says more. Then have it look again: `systemctl reload acme-manager`."

      - alert: IssuerUnhealthy
        expr: max by (job, issuer) (acme_manager_issuer_config_error) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Issuer {{ $labels.issuer }} health check failing"
          description: "It has been unhealthy for 10 minutes: a node can't reach the CA, or the CA refuses our account. GET /api/v1/issuers has the error. Correct what the page Issuers names: the way to the CA, the CAs to trust (`ca_bundle`), or the issuer's settings, such as `ca_dir_url` if the CA has closed."

      - alert: ProfileWithdrawn
        expr: max by (job, issuer) (acme_manager_issuer_withdrawn_profile_certificates) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Issuer {{ $labels.issuer }} no longer offers a profile that {{ $value }} certificates have"
          description: "They can't be renewed any more. If the CA no longer offers a profile, choose another one for these certificates. If its own certificate ends, it needs a new one."

      # Ordinary renewals have windows that stay as they are.
      - alert: RenewalWindowsMoved
        expr: sum by (job, issuer) (increase(acme_manager_renewal_windows_moved_total[1h])) >= 10
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.issuer }} wants many certificates replaced early"
          description: "Within an hour, it has moved at least ten renewal windows ahead. Each is renewed within hours. *Replace now* is faster."

      - alert: ChainIncomplete
        expr: sum by (job, issuer) (increase(acme_manager_issuer_incomplete_chains_total[1d])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Issuer {{ $labels.issuer }} sends certificates that clients refuse"
          description: "The log says what they lack. Have the CA send what the log names, and renew them. If a root is missing, add it to `ca_bundle`."

      # Short waits are normal. After this long, there is more to renew than the CA allows.
      - alert: IssuerBudgetExhausted
        expr: max by (job, issuer) (max_over_time(acme_manager_renewals_deferred[15m])) > 0
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: "Renewals at {{ $labels.issuer }} are held back by its rate limits"
          description: "{{ $value }} certificates whose renewal is due are held back, so that {{ $labels.issuer }} does not refuse them. Spread the certificates over more time or another CA, or ask this one for higher limits."

      - alert: IssuerPaused
        expr: max by (job, issuer) (acme_manager_issuer_paused_until_timestamp_seconds) > time()
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "Issuer {{ $labels.issuer }} has asked us to stop ordering"
          description: "It responded with rateLimited or Retry-After; orders resume at {{ $value | humanizeTimestamp }}. For details: GET /api/v1/issuers. Spread the certificates over more time or another CA, or ask this one for higher limits."

      - alert: VaultFailing
        expr: |
          increase(acme_manager_vault_get_secret_failed_total[5m])
          + increase(acme_manager_vault_put_secret_failed_total[5m])
          + increase(acme_manager_vault_delete_secret_failed_total[5m])
          + increase(acme_manager_vault_login_failed_total[5m])
          > 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} can't use Vault"
          description: "Operations or logins have failed for 10 minutes. Renewals are on hold until Vault works again; see /ready for the cause. If storage is off or sealed, start it, and unseal a Vault: `vault operator unseal`. Of embedded storage, `acme-manager-server storage status` says what is wrong."

      - alert: ConfigError
        expr: acme_manager_config_error == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} can't use its config.yml"
          description: "The log lists every error. Correct what is named here: `acme-manager-server -config-check`. The previous configuration stays in use until then."

      - alert: ConfigNeedsRestart
        expr: acme_manager_config_restart_required == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} must be restarted to apply its config.yml"
          description: "The log lists the changed settings that are only read at startup. Restart it: `systemctl restart acme-manager`. If the new file says where storage is, stop all nodes first (backups in the manual)."

      # Only nodes of the same release are compared: the first one included each node's secret_id in the hash.
      - alert: ConfigDiffers
        expr: |
          max by (job, version, revision) (
            acme_manager_config_hash * on (job, instance) group_left (version, revision) acme_manager_build_info
          )
          !=
          min by (job, version, revision) (
            acme_manager_config_hash * on (job, instance) group_left (version, revision) acme_manager_build_info
          )
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The ACME Manager nodes do not use the same config.yml"
          description: "The settings for a certificate then depend on which node is the leader. Only secret_id may differ. Orders go by the leader's configuration: give all nodes the same `issuer` in config.yml."

      # A worker that hangs or always fails. Only active workers have these series; some run on the leader only.
      - alert: WorkerNotRunning
        expr: |
          time() - acme_manager_worker_last_success_timestamp_seconds
            > 3 * acme_manager_worker_interval_seconds + 600
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Worker {{ $labels.worker }} on {{ $labels.instance }} has not completed a run"
          description: "No successful run for three intervals and ten minutes. The log of that node says why: `journalctl -u acme-manager -p warning`."

      # The renewal worker runs on the leader; NoClusterLeader covers the case without one.
      - alert: RenewalsNotRunning
        expr: |
          (sum by (job) (acme_manager_node_role == bool 1) > 0)
          unless on (job)
            acme_manager_worker_interval_seconds{worker="renewal"}
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "No ACME Manager node is renewing certificates"
          description: "There is a leader, but the renewal worker is not running on it. The leader may not have read everything from Vault yet: see its /ready. The log of that node says why: `journalctl -u acme-manager -p warning`."
