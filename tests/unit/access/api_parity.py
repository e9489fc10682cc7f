"""The API routes that offer what each page shows and what each form does.

To add a page or a form, add one line to `API_EQUIVALENTS`: its method and path, and the operations of the OpenAPI
document that do the same. A page that only shows the form of an action at the same path needs no line of its own.
"""

ALERTS = "GET /alerts"
STATUS = "GET /status"
SEARCH = "GET /certificates"
DETAILS = "GET /certificates/details"
BULK_STARTS = [f"POST /operations/{kind}" for kind in ("replace", "renew", "revoke", "move")]
DELETIONS = ["DELETE /certificate/{issuer}/{domain}", "DELETE /certificate/{name}"]

API_EQUIVALENTS = {  # pages are below /ui, and operations below /api/v1
    # Overview and search
    "GET /": [STATUS, ALERTS],
    "GET /health": ["GET /health"],
    "GET /events": ["GET /events"],
    "GET /find": ["GET /search"],
    "POST /certificates-retry": ["POST /alerts/{id}/retry"],
    "POST /certificates-dismiss": ["POST /alerts/{id}/dismiss"],
    # Certificates
    "GET /certificates": [SEARCH],
    "GET /certificates-deleted": ["GET /certificates/deleted"],
    "GET /certificates-csv": [SEARCH],
    "GET /certificate": [DETAILS, "GET /certificate/attempts", "GET /approvals/queued"],
    "GET /certificate-file": ["GET /certificates/download"],
    "POST /certificate-key": ["GET /certificate/{issuer}/{domain}", "GET /certificate/{name}"],
    "POST /certificate-pkcs12": ["POST /certificates/pkcs12"],
    "GET /certificate-request": ["GET /certificates/options"],
    "POST /certificate-request": ["POST /certificate"],
    "POST /certificate-check": ["POST /certificate/check"],
    "POST /certificate-update": ["PUT /certificate"],
    "POST /certificate-update-check": ["POST /certificate/check"],
    "POST /certificate-renew": ["POST /certificate/renew"],
    "POST /certificate-import": ["POST /certificate/import"],
    "POST /certificate-automate": ["POST /certificate/automate"],
    "POST /csr-create": ["POST /csrs"],
    "GET /csrs": ["GET /csrs"],
    "GET /csr": ["GET /csrs"],
    "POST /csr-cancel": ["POST /csrs/cancel"],
    "POST /certificate-replace-key": ["POST /certificate/replace-key"],
    "POST /certificate-revoke-earlier": ["POST /certificate/revoke-earlier"],
    "POST /certificate-revoke": DELETIONS,
    "POST /certificate-delete": DELETIONS,
    "POST /certificate-restore": ["POST /certificate/restore"],
    "POST /certificate-dismiss": ["POST /certificate/dismiss"],
    # Hosts
    "GET /hosts": ["GET /hosts", "GET /hosts/unreported", "GET /hosts/upgrade"],
    "GET /host": ["GET /hosts/{owner}/{name}"],
    "POST /hosts-dismiss": ["DELETE /hosts/{owner}/{name}", "POST /hosts/dismiss-offline"],
    "POST /hosts-redeliver": ["POST /hosts/{owner}/{name}/redeploy"],
    "GET /host-add": ["GET /enrollments/progress"],
    "POST /host-add": ["POST /enrollments"],
    "GET /install-commands": ["GET /enrollments"],
    "POST /install-command-cancel": ["DELETE /enrollments/{id}"],
    "POST /host-remove": ["DELETE /hosts/{owner}/{name}", "DELETE /token/{token_id}"],
    "POST /host-lock-out": ["POST /hosts/lock-out"],
    # Discovery
    "GET /findings": ["GET /discovery"],
    "GET /findings-csv": ["GET /discovery"],
    "GET /finding": ["GET /discovery/{id}"],
    "POST /finding": ["POST /discovery/{id}/ignore"],
    "POST /findings-add": ["POST /discovery/import"],
    # Approvals
    "GET /approvals": ["GET /approvals", "GET /approvals/queued"],
    "POST /approval-approve": ["POST /approvals/{id}/approve"],
    "POST /approval-deny": ["POST /approvals/{id}/deny"],
    "POST /approval-withdraw": ["POST /approvals/{id}/withdraw"],
    "POST /approval-dismiss": ["DELETE /approvals/queued"],
    # Reports and audit log
    "GET /inventory": ["GET /reports/inventory"],
    "GET /inventory-csv": ["GET /reports/inventory"],
    "GET /fleet": [SEARCH],
    "GET /fleet-part": [SEARCH],
    "GET /readiness": ["GET /reports/compliance"],
    "GET /readiness-csv": ["GET /reports/compliance"],
    "GET /readiness-cyclonedx": ["GET /reports/compliance"],
    "GET /audit": ["GET /audit"],
    "GET /audit-csv": ["GET /audit/export"],
    "GET /audit-verify": ["GET /audit/verify"],
    # Issuers and DNS
    "GET /issuers": ["GET /issuers"],
    "GET /issuer": ["GET /issuers"],
    "GET /ratelimits": ["GET /rate-limits"],
    "GET /dns": ["GET /dns", "GET /plugins"],
    "POST /dns-test": ["POST /dns/test"],
    "GET /private-ca": ["GET /issuers/{name}/roots", "GET /issuers/{name}/trust"],
    "GET /private-ca-revoke": ["POST /issuers/{name}/revocations"],
    "POST /private-ca": ["POST /issuers/{name}/revocations"],
    "POST /root-add": ["POST /issuers/{name}/roots"],
    "POST /root-retire": ["POST /issuers/{name}/roots/retire"],
    # Tokens, teams and ACME clients
    "GET /tokens": ["GET /token"],
    "GET /token": ["GET /token/{token_id}"],
    "POST /token-create": ["POST /token"],
    "POST /token-replace": ["PUT /token"],
    "GET /token-rotate": ["GET /token/{token_id}/acme-accounts/active"],
    "POST /token-rotate": ["POST /token/{token_id}/rotate"],
    "POST /token-limit": ["POST /token/{token_id}/restrict-reading"],
    "POST /token-renewal": ["PUT /token/{token_id}/renewal"],
    "POST /token-revoke": ["DELETE /token/{token_id}"],
    "POST /acme-key": ["POST /token/{token_id}/acme-key", "GET /token/{token_id}/acme-accounts"],
    "GET /offboarding": ["GET /users/offboarded"],
    "GET /access-review": ["GET /access-review"],
    "GET /user-offboard": ["GET /access-review"],
    "POST /user-offboard": ["POST /users/offboard"],
    "POST /user-readmit": ["POST /users/readmit"],
    "GET /restore-review": ["GET /restore-review"],
    "POST /restore-review": ["POST /restore-review/complete"],
    "GET /teams": ["GET /team"],
    "GET /team-details": ["GET /team/{owner}"],
    "GET /team": ["GET /team/{owner}"],
    "POST /team": ["PUT /team/{owner}"],
    "POST /team-contact": ["PUT /team/{owner}"],
    "POST /team-remove": ["DELETE /team/{owner}"],
    "GET /acme-clients": ["GET /acme-account/pending"],
    "POST /acme-client-approve": ["POST /acme-account/approve"],
    "POST /acme-client-refuse": ["POST /acme-account/refuse"],
    "POST /acme-clients-clear": ["DELETE /acme-account/pending"],
    # Bulk operations
    "GET /operations": ["GET /operations"],
    "GET /operation": ["GET /operations/{id}"],
    "POST /operation-new": BULK_STARTS,
    "POST /operation-preview": BULK_STARTS,
    "POST /operation-start": BULK_STARTS,
    "POST /operation-pause": ["POST /operations/{id}/pause"],
    "POST /operation-resume": ["POST /operations/{id}/resume"],
    "POST /operation-abort": ["POST /operations/{id}/abort"],
    "POST /certificates-labels": ["POST /operations/labels"],
    "POST /certificates-label": ["POST /operations/labels"],
    "POST /certificates-owner": ["POST /operations/transfer"],
    "POST /certificates-transfer": ["POST /operations/transfer"],
    # Cluster and notifications
    "GET /cluster": ["GET /cluster"],
    "POST /cluster-forget": ["DELETE /cluster/nodes/{name}"],
    "POST /cluster-resync": ["POST /operations/resync"],
    "GET /notifications": ["GET /receivers"],
    "POST /receiver-edit": ["PUT /receivers/{name}"],
    "POST /receiver-delete": ["DELETE /receivers/{name}"],
    "POST /notifications-test": ["POST /receivers/{name}/test"],
}

BROWSER_ONLY = {
    # Browser sessions: API clients send their credentials with every request.
    "POST /login",
    "GET /login-oidc",
    "GET /login-callback",
    "POST /login-owner",
    "POST /logout",
    # Static files, and the redirect from /ui to /ui/.
    "GET ",
    "GET /static/<name>",
    "GET /manual",
    "GET /manual/",
    "GET /manual/<path:name>",
}
"""The routes of the web UI that neither show nor change the server's data."""
