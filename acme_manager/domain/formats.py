"""Versions of what nodes store and share, so that nodes of different releases can run side by side.

A node says which version it reads (`ring/member_registry.py`). Once every node reads a newer one, the leader notes that
in storage for good (`ring/storage_guard/identity.py`), and from then on it is written: `Cluster.format` tells. Older
forms are read for ever.

| version | is |
|---|---|
| 1 | the records, messages and files of the first release |
| 2 | long lists in records are one JSON text, since OpenBao limits the strings in one; orders have nothing twice |
| 3 | nothing but its own field has a private key: nodes refuse keys that people paste into other texts |
| 4 | records of tokens have `limits_reading`; older nodes can read them, but as leaders they would drop it |
| 5 | certificates can belong to ACME clients (`acme_account`): as leaders, older nodes would renew them |
| 6 | leaders write the fence record again and again, and stop if they can't: others may rely on that to take over |
| 7 | tokens and entries of the audit log have a `purpose`; older nodes can read them, but as leaders would drop it |
| 8 | certificates can move to another issuer (`moved_to`): as leaders, older nodes would renew them at the old one |
| 9 | nothing: no release has used this number |
| 10 | leaders keep a picture of all certificates, and note each that changes from then on; older nodes would not |
| 11 | tokens say when they were made, and can have a `renewal`: older nodes know only one secret of each |
| 11 | certificates say what their ACME client has replaced by them (`acme_replaces`), and that they were revoked |
| 11 | a deletion that revokes is noted in storage before the CA is asked; older leaders would not finish it |
| 11 | storage says which API keys were replaced by which; older nodes go by their own file |
| 11 | ended sessions and counts of limits are in storage, and times in reports of hosts; older nodes ignore them |
| 11 | what commands and nodes that don't lead leave for the audit log: older leaders leave it to the next one |
| 11 | nodes tell each other who comes to them without TLS; older nodes do without |
| 11 | records of certificates have all others that exist because of them: as leaders, older nodes would drop these |
| 11 | what waits for a date says when that was determined, and nodes what their clocks show; older nodes do without |
| 11 | nodes tell each other which keys were revoked because others know them; older nodes certify them again |
| 11 | our accounts at CAs say what they are for, and have others beside them; older nodes would drop these |
| 12 | messages know which of an address's targets lack them, and when to try again; older leaders forget that |
| 12 | reports of hosts say which services can't be seen, and why; older nodes do without |
| 12 | reports of hosts say what their configuration lists; without that, agents delete as earlier ones did |
| 12 | reports of destinations say when people wanted another delivery; older nodes do without |
| 12 | reports of hosts say when they were set back, as those of two machines with one name are; older nodes forget it |
| 12 | nodes say which cluster they are in; older nodes take those of another cluster for their own |
| 13 | reports of hosts say whose tokens they came with; older nodes forget it |
| 13 | CSRs of certificates can have a wrong version, as old clients write it; older leaders would stop at them |
| 14 | owners can be teams, with limits that older leaders would not heed |
| 15 | bulk actions can change the type of keys, and take days: older leaders would replace all at once, as before |
| 16 | tokens can have the scope `report`, and what they tell is in storage; older nodes can't read such tokens |
| 16 | a revocation for an ACME client is noted in storage before the CA is asked; older leaders ignore that |
| 16 | certificates can be found by their SHA-256 fingerprint (`leaf_sha256`); older leaders drop it with each change |
| 17 | tokens record who created them (`created_by`); older leaders would drop that when a token is renewed |
| 17 | reports of hosts list their CRLs; older nodes ignore the list, and agents send it again within an hour |
| 17 | operations can require a new key for any reason (`new_key`); older leaders would renew with the same key |
| 17 | CRLs of private CAs can have additional entries, and roots can be retired; older nodes would serve neither |
| 17 | certificates can keep their key at renewals (`reuse_key`); older leaders would drop that, and replace the key |
| 17 | no leader lets a CSR add identities: a scan for such certificates that finds none need not be repeated |
| 17 | certificates have the exact expiry that an ACME client has requested; older nodes take it for a foreign field |
| 17 | approvals cover one issuer, and are records of their own; older leaders would ask for approval again |
| 17 | teams can have a maximum token lifetime (`max_token_days`); older leaders would ignore and drop it |
"""

from __future__ import annotations

FIRST = 1
COMPACT = 2
WITHOUT_PASTED_KEYS = 3
ACME_CLIENTS = 5
SIGNS_OF_LIFE = 6
PURPOSES = 7
MOVES = 8
PICTURE = 10
RENEWED_TOKENS = 11
REPLACED_API_KEYS = 11
REVOCATIONS = 11
OTHERS = 11
ORIGINS = 11
DELIVERIES = 12
ANY_CSR = 13
TEAMS = 14
CALM_OPERATIONS = 15
SIGHTINGS = 16
TOKEN_CREATORS = 17
KEY_REPLACEMENTS = 17
CRL_ADDITIONS = 17
RETIRED_ROOTS = 17
KEY_REUSE = 17
VALIDATED_IDENTITIES = 17
EXACT_EXPIRY = 17
APPROVALS = 17
TOKEN_LIFETIMES = 17
NEWEST = 17

RECORD_OWNER = ".acme-manager"
"""The `owner` of our records that are no certificates: the Go original's clean-up reads each as one, which needs it."""
