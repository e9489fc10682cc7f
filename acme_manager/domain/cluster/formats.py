"""Format versions of stored and shared data, so that nodes of different releases can run side by side.

Each node announces the newest version that it can read (`ring/member_registry.py`). Once all nodes can read a newer
version, the leader records that permanently in storage (`ring/storage_guard/identity.py`). From then on that version is
written; `Cluster.get_data_format` returns it. Older versions stay readable forever.

| version | change |
|---|---|
| 1 | the records, messages and files of the first release |
| 2 | long lists are one JSON string, since OpenBao limits the strings in a record; orders have no duplicate data |
| 3 | private keys occur only in their own field: nodes refuse keys that are pasted into other fields |
| 4 | tokens have `limits_reading`; older nodes can read such tokens, but older leaders would drop the field |
| 5 | certificates can belong to ACME clients (`acme_account`); older leaders would renew these certificates |
| 6 | leaders rewrite the fence record periodically, and stop if they can't; other nodes rely on this to take over |
| 7 | tokens and audit entries have a `purpose`; older nodes can read them, but older leaders would drop the field |
| 8 | certificates can move to another issuer (`moved_to`); older leaders would renew them at the old issuer |
| 9 | unused |
| 10 | leaders keep an index snapshot of all certificates, and log each later change; older leaders would not |
| 11 | tokens record their creation time, and can have a `renewal`; older nodes know only one secret per token |
| 11 | certificates record which certificate their ACME client replaced (`acme_replaces`), and their revocation |
| 11 | a deletion with revocation is stored before the CA is asked; older leaders would not finish it |
| 11 | storage records the rotation of API keys; older nodes use their own file |
| 11 | storage has ended sessions, rate limit counters and the times in host reports; older nodes ignore them |
| 11 | commands and followers queue audit entries; older leaders leave these to the next leader |
| 11 | nodes share which callers connect without TLS; older nodes work without this |
| 11 | certificate records list the other certificates that were issued for them; older leaders would drop the list |
| 11 | deadlines record when they were set, and nodes share their clock time; older nodes work without this |
| 11 | nodes share which keys were revoked as compromised; older nodes certify these keys again |
| 11 | accounts at CAs record their purpose, and can have sibling accounts; older nodes would drop these |
| 12 | notification state has the targets that missed a notification, and retry times; older leaders forget this |
| 12 | host reports list the services that can't be verified, and why; older nodes work without this |
| 12 | host reports mark the configured certificates; without this, agents delete as earlier agents did |
| 12 | destination reports record when a redelivery was requested; older nodes work without this |
| 12 | host reports record rollbacks, which two machines with one name cause; older nodes forget this |
| 12 | nodes announce their cluster; older nodes mistake nodes of another cluster for their own |
| 13 | host reports record whose tokens sent them; older nodes forget this |
| 13 | stored CSRs can have the wrong version that old clients write; older leaders would stop at these CSRs |
| 14 | owners can be teams, with limits that older leaders would not enforce |
| 15 | bulk operations can change the key type, and take days; older leaders would replace all at once, as before |
| 16 | tokens can have the scope `report`, and their discoveries are stored; older nodes can't read such tokens |
| 16 | a revocation for an ACME client is stored before the CA is asked; older leaders ignore that record |
| 16 | certificates can be found by their SHA-256 fingerprint (`leaf_sha256`); older leaders drop it with each change |
| 17 | tokens record who created them (`created_by`); older leaders would drop that when a token is renewed |
| 17 | host reports list their CRLs; older nodes ignore the list, and agents send it again within an hour |
| 17 | operations can require a new key for any reason (`new_key`); older leaders would renew with the same key |
| 17 | CRLs of private CAs can have additional entries, and roots can be retired; older nodes would serve neither |
| 17 | certificates can keep their key at renewals (`reuse_key`); older leaders would drop that, and replace the key |
| 17 | no leader lets a CSR add identities: a scan for such certificates that finds none need not be repeated |
| 17 | certificates have the exact expiry that an ACME client has requested; older nodes take it for a foreign field |
| 17 | approvals cover one issuer, and are records of their own; older leaders would ask for approval again |
| 17 | teams can have a maximum token lifetime (`max_token_days`); older leaders would ignore and drop it |
| 18 | tokens can have a unique name (`token_name`); older leaders would drop the name when a token is renewed |
| 18 | notification receivers can be in storage; older nodes would not notify them |
| 19 | leaders log changes of tokens, teams, approvals and ACME accounts for the next leader; older leaders would not |
| 19 | followers ask the leader for its newest stamp; older leaders would not answer |
| 20 | tokens and ACME accounts record their origin, and tokens their grants; older leaders would drop these fields |
| 21 | SSO users can be offboarded; older nodes would let them log in |
| 22 | discovered certificates can have fingerprints; older nodes ignore them, and the next report adds them again |
| 22 | renewal states say why clients reject a certificate; older leaders would not update that |
| 22 | the built-in CA can be below a policy CA; older leaders would try to sign with the policy CA |
| 22 | host reports record that the agent keeps a stream, or is disconnected; older leaders would drop both marks |
| 22 | the shared map has the last known profiles of each CA, for the ACME directory; older nodes ignore them |
| 22 | stored receivers can have more of the URLs that services hand out; older nodes would not notify them |
| 22 | certificates can be `imported`, with a `renewal_note` and a pending CSR; older leaders would drop the fields |
| 22 | imported certificates record that their CA certificate expires first (`expires_with_ca`) |
| 22 | discovered certificates can be assigned to an owner; older leaders would drop the owner |
| 22 | the persisted shared map entries include all revoked serial numbers; older leaders ignore these entries |
| 22 | endpoints can be monitored; older leaders would not check them |
| 22 | deleted certificates are archived; older leaders would leave restored and revoked certificates in the archive |
| 22 | leaders index the recorded key downloads; older leaders ignore the index, and record no first downloads |
| 22 | bulk operations record the certificates that were confirmed; older leaders would apply the filters again |
| 22 | audit entries have IDs and a write-ahead record, and orders name their requester; older leaders ignore these |
| 23 | steps of the Get started checklist can be dismissed; older leaders would not persist these entries |
| 23 | the shared map lists the serial numbers with an untrusted chain; older leaders would not update the list |
| 23 | alerts can be silenced; older leaders would send the notifications |
| 23 | issuers and DNS credentials can be in storage, with test results; older leaders would not renew with them |
| 24 | the leader shares the status of issuers, and order results of DNS credentials; older leaders would not |
| 24 | notification states list the problems of a host that were sent; older leaders would drop the list |
| 24 | a default issuer can be chosen; older nodes would use the first issuer, and older leaders would drop the choice |
| 24 | the shared map lists names and DNS credentials that certificates have lost; older nodes raise no alert |
| 25 | the storage identity can mark a test copy; older nodes would run the copy as a production cluster |
| 25 | the review of a restore lists further entries; older nodes work without this |
| 25 | the shared map lists versions and endpoints with a compromised key; older nodes can't read such endpoints |
| 25 | the shared map lists the failed zones of DNS credentials; older leaders would not end these failures |
| 25 | CA accounts record when the issuer used another CA; older leaders drop that, and only an alert depends on it |
| 26 | versions record their CA (`ca`, `primary_ca`), and orders the accepted flaws; older leaders would drop both |
| 26 | host reports list the names that only the host's version has (`extra_names`); older nodes work without this |
| 26 | compromised keys move from a full `kept-entries` into batches; older leaders would not load these keys |
| 27 | the entries of `kept-entries` move into collections; older leaders would find that record empty |
| 27 | collections can be stored in shards that split as they grow; older leaders would not load these records |
| 27 | stored receivers can have a Microsoft 365 URL; older nodes would reject that URL |
| 28 | certificates have a `uid`, and host tokens list these UIDs; older leaders would drop both |
| 28 | downloads have the UID of their certificate; older leaders would drop the UID |
| 28 | a certificate has more than three recorded callers; older leaders would drop the other callers |
| 28 | tokens have `installs`; older nodes would let such a token change these certificates |
| 28 | host reports mark what a host only installs (`only_installs`); older nodes work without this |
| 28 | audit entries have typed fields, such as the UID of their subject; older leaders would drop these fields |
| 28 | teams, issuers and DNS credentials have UIDs, which grants record; older nodes would go by the name alone |
| 28 | the storage identity counts and announces restores; older leaders would drop both fields |
| 29 | the notification history has each alert's `rank`, `cause` and `outages`; older leaders would drop the fields |
| 29 | the size class for the web UI's layout is stored; older leaders would not persist the entry |
| 29 | audit entries of key downloads have `key_sha256`; older leaders would drop the field |
| 29 | invited users; older nodes would refuse their API keys, and would not remove a user who is offboarded |
| 29 | silences have `includes_consequences`; older leaders would drop the field |
| 30 | an edit that waits for approval can have `move_to`; older leaders would drop the field |
| 30 | certificates have `renewal_paused`; older leaders would drop the field, and renew the certificate |
| 30 | the fence record has the leader's lease (`lease_ms`); older nodes would elect another leader too early |
| 31 | tokens can have the scope `view`; older nodes can't read such tokens, and refuse them |
| 31 | stored receivers can be `paused`; older nodes would notify them, and older leaders would drop the field |
| 32 | tokens can belong to a `machine`; older leaders would drop the field, and stop rotating an agent's secret |
| 32 | teams can have `allow_lasting_tokens`; older leaders would ignore and drop the field |
| 32 | host reports have `sender_times`, `former_senders` and `was_refused`; older leaders would drop these fields |
| 32 | host reports and token uses record a superseded secret; older nodes would count that request as a use |
| 32 | the notification history has `reminders_since` and `reminder_for`; older leaders would drop both |
| 32 | host reports have `faults` and `manual_steps`, and notifications `has_all_sites`; older nodes read sentences |
| 33 | copies of revoked certificates have `revoked_at`; older nodes would drop the field when they merge a restore |
| 33 | the review of a restore has `is_after_rollback`; older leaders would drop the field |
| 33 | problems of endpoints have `addresses` and `advice_key`; older leaders would drop both |
| 33 | the shared map counts the early renewals of ACME clients; older leaders would never remove the counts |
| 33 | downloads have a `key_copy`, and the places of manual downloads are stored; older leaders would drop both |
| 33 | running attempts have `dns_wait_seconds`, which the API of older nodes does not describe |
| 34 | nodes publish the folders and errors of their daily backups; older leaders would not alert about them |
| 34 | certificates in host reports have `pending_until`; older nodes would count such a delivery as failed |
| 34 | endpoints have `confirmed_addresses`; older leaders would drop the field |
| 34 | an offboarding in progress has `demoted_uid`; older leaders would not finish the demotion |
| 34 | certificates in host reports can name their `services`, only for display; older nodes work without this |
| 34 | certificates in host reports can have `not_after`; older nodes ignore the field, and estimate the expiry |
| 35 | reports have `verified_sites`, which become automatic endpoints; older leaders would not check them |
| 35 | host reports identify their machine; older leaders would put two machines with one name back into one row |
| 35 | `follow-ups/` and `notification-attempts/`, from which alerts follow; older leaders would not update them |
| 35 | install commands without a certificate, and `host-migrations/`; older nodes can't serve such a command |
| 35 | `revoked-credentials/`; an older leader would not record what its offboardings revoke |
| 35 | reports can have `old_clients`, and discovered certificates `replaced_by`; older nodes work without both |
| 36 | the bindings of tokens have `grants`; older leaders would drop them, and an undo would leave the access |
| 37 | stored issuers can have a `default_profile`; older leaders would order without it, and drop the field |
| 37 | `renewal-tests/`, from which alerts follow; older leaders would not update the results |
| 37 | host reports can have `sites`; older leaders would drop the sites, and end the alerts about their names |
| 37 | host tokens and install commands can have a `sync_permission`; older leaders would drop the field |
| 37 | the ports of automatic endpoints can have a `host`; older leaders would not keep the field current |
| 38 | all fields and records that are new since release 0.6.0, as `docs/internals/storage.md` lists them |
"""

from __future__ import annotations

FIRST = 1
COMPACT = 2
WITHOUT_PASTED_KEYS = 3
ACME_CLIENTS = 5
LEADER_HEARTBEATS = 6
PURPOSES = 7
ISSUER_MOVES = 8
INDEX_SNAPSHOT = 10
RENEWED_TOKENS = 11
REPLACED_API_KEYS = 11
REVOCATIONS = 11
PREVIOUS_CERTIFICATES = 11
ORIGINS = 11
DELIVERIES = 12
ANY_CSR = 13
TEAMS = 14
SCHEDULED_BULK_OPERATIONS = 15
DISCOVERY = 16
TOKEN_CREATORS = 17
KEY_REPLACEMENTS = 17
CRL_ADDITIONS = 17
RETIRED_ROOTS = 17
KEY_REUSE = 17
VALIDATED_IDENTITIES = 17
EXACT_EXPIRY = 17
APPROVALS = 17
TOKEN_LIFETIMES = 17
TOKEN_NAMES = 18
STORED_RECEIVERS = 18
ACCESS_CHANGE_LOG = 19
STAMP_REQUESTS = 19
CREDENTIAL_ORIGINS = 20
OFFBOARDED_USERS = 21
CHAIN_DEFECTS = 22
POLICY_CAS = 22
DISCONNECTED_HOSTS = 22
CA_METADATA = 22
NATIVE_RECEIVER_URLS = 22
IMPORTED_CERTIFICATES = 22
DISCOVERY_OWNERS = 22
MONITORED_ENDPOINTS = 22
CERTIFICATE_ARCHIVE = 22
KEY_READ_INDEX = 22
CONFIRMED_SELECTIONS = 22
DISMISSED_CHECKLIST_STEPS = 23
UNTRUSTED_SERIALS = 23
SILENCES = 23
STORED_ISSUERS = 23
SHARED_STATUS = 24
ALERT_PARTS = 24
DEFAULT_ISSUER = 24
CERTIFICATE_LOSSES = 24
TEST_COPIES = 25
LEAKED_VERSIONS = 25
DNS_ZONE_FAILURES = 25
VERSION_CHECK = 26
COMPROMISED_KEY_BATCHES = 26
COLLECTIONS = 27
MICROSOFT_365_RECEIVERS = 27
OBJECT_IDENTITIES = 28
AUDIT_SUBJECTS = 28
STORAGE_GENERATIONS = 28
TOKEN_INSTALLS = 28
CALLERS_PER_PROGRAM = 28
INSTALLATION_SIZE = 29
ALERT_LEVELS = 29
USERS = 29
AUDIT_KEY_HASHES = 29
MOVE_BY_EDIT = 30
RENEWAL_PAUSE = 30
LEADER_LEASE = 30
ACCESS_INDEX = 30
VIEW_SCOPE = 31
RECEIVER_PAUSE = 31
MACHINE_TOKENS = 32
CURRENT_SENDERS = 32
REFUSED_HOSTS = 32
OUTAGE_REMINDERS = 32
REPORTED_FACTS = 32
REVOCATION_TIMES = 33
ROLLBACK_REVIEWS = 33
DOWNLOADED_COPIES = 33
ENDPOINT_PROBLEM_DETAILS = 33
RENEWAL_LOOPS = 33
DNS_WAIT_PROGRESS = 33
BACKUP_LOCATIONS = 34
PENDING_DELIVERIES = 34
CONFIRMED_ADDRESSES = 34
DEMOTIONS = 34
AUTOMATIC_ENDPOINTS = 35
MACHINE_IDENTIFIERS = 35
HOST_MIGRATIONS = 35
TRUST_INSTALL_COMMANDS = 35
REVOKED_CREDENTIALS = 35
ALERT_RECORDS = 35
BINDING_GRANTS = 36
DEFAULT_PROFILES = 37
SITE_SYNC = 37
REPORTED_SITES = 37
SITE_HOSTS = 37
RENEWAL_TESTS = 37
RELEASE_0_7 = 38
NEWEST = 38

RECORD_OWNER = ".acme-manager"
"""The `owner` of records other than certificates.

The Go original's cleanup reads all as certificates, and needs one.
"""
