"""The allowlist of DNS providers and variables for stored DNS credentials.

Administrators of the API need not be administrators of the hosts. So no field may name a program or a file, and every
provider must require a secret: without one, cloud libraries use the host's own identity. A field that decides where
the secret is sent must be marked as an `address`.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec


class DnsProviderField(msgspec.Struct, frozen=True):
    """A variable of a DNS provider.

    - `secret`: the value is never returned.
    - `address`: a change of the value requires all secrets again.
    - `default`: the value of an omitted field that is not `required`.
    - `choices`: the valid values; empty for free text.
    """

    name: str
    label: str
    secret: bool = False
    required: bool = True
    address: bool = False
    multiline: bool = False
    hint: str = ""
    default: str = ""
    choices: tuple[str, ...] = ()


class DnsProviderForm(msgspec.Struct, frozen=True):
    """The fields of a DNS provider, and the `permissions` that its credentials need.

    `edit_only`: existing credentials can be changed, but new credentials need the package acme-manager-lego.
    """

    name: str
    title: str
    permissions: str
    fields: tuple[DnsProviderField, ...]
    edit_only: bool = False


def _secret(name: str, label: str) -> DnsProviderField:
    return DnsProviderField(name, label, secret=True)


_FORMS = (
    DnsProviderForm(
        "route53",
        "Amazon Route 53",
        "Create an access key for an IAM user with route53:ListHostedZonesByName and "
        "route53:GetChange. For the zones, add route53:ListResourceRecordSets and route53:ChangeResourceRecordSets.",
        (DnsProviderField("AWS_ACCESS_KEY_ID", "Access key ID"), _secret("AWS_SECRET_ACCESS_KEY", "Secret access key")),
    ),
    DnsProviderForm(
        "azuredns",
        "Azure DNS",
        "Create a service principal with the roles Reader and DNS Zone Contributor for the zones.",
        (
            DnsProviderField("AZURE_TENANT_ID", "Tenant ID", address=True),
            DnsProviderField("AZURE_SUBSCRIPTION_ID", "Subscription ID"),
            DnsProviderField("AZURE_RESOURCE_GROUP", "Resource group"),
            DnsProviderField("AZURE_CLIENT_ID", "Client ID"),
            _secret("AZURE_CLIENT_SECRET", "Client secret"),
        ),
    ),
    DnsProviderForm(
        "cloudflare",
        "Cloudflare",
        "Create an API token with the permissions Zone:Read and DNS:Edit for the zones.",
        (_secret("CLOUDFLARE_DNS_API_TOKEN", "API token"),),
    ),
    DnsProviderForm(
        "desec",
        "deSEC",
        "Create a token that may write the TXT records of the zones.",
        (_secret("DESEC_TOKEN", "Token"),),
    ),
    DnsProviderForm(
        "digitalocean",
        "DigitalOcean",
        "Create a personal access token with all scopes of the resource type domain.",
        (_secret("DO_AUTH_TOKEN", "Personal access token"),),
    ),
    DnsProviderForm(
        "dnsimple",
        "DNSimple",
        "Create an account token, not a user token, in the account that has the zones.",
        (_secret("DNSIMPLE_OAUTH_TOKEN", "Account token"),),
    ),
    DnsProviderForm(
        "gandiv5",
        "Gandi LiveDNS",
        "Create a personal access token with the permission 'Manage domain name technical configurations'.",
        (_secret("GANDIV5_PERSONAL_ACCESS_TOKEN", "Personal access token"),),
    ),
    DnsProviderForm(
        "godaddy",
        "GoDaddy",
        "Create a production API key in an account that has access to the Domains API. GoDaddy is retiring these keys, "
        "and its personal access tokens don't work here. To keep renewals working, delegate _acme-challenge to a zone "
        "at another provider with a CNAME record.",
        (_secret("GODADDY_API_KEY", "API key"), _secret("GODADDY_API_SECRET", "API secret")),
    ),
    DnsProviderForm(
        "gcloud",
        "Google Cloud DNS",
        "Create a service account with the role DNS Administrator in the project of the zones.",
        (
            DnsProviderField(
                "GCE_SERVICE_ACCOUNT",
                "Service account key",
                secret=True,
                multiline=True,
                hint="The content of the JSON key file.",
            ),
        ),
    ),
    DnsProviderForm(
        "hetzner",
        "Hetzner",
        "In the Hetzner Console, create a Read & Write API token in the project of the zones.",
        (_secret("HETZNER_API_TOKEN", "API token"),),
    ),
    DnsProviderForm(
        "httpreq",
        "HTTP endpoint",
        "The endpoint must accept POST /present and POST /cleanup with basic authentication.",
        (
            DnsProviderField("HTTPREQ_ENDPOINT", "URL", address=True, hint="For example, https://dns.example.com."),
            DnsProviderField("HTTPREQ_USERNAME", "User name"),
            _secret("HTTPREQ_PASSWORD", "Password"),
        ),
    ),
    DnsProviderForm(
        "ionos",
        "IONOS",
        "Create an API key in the account that has the zones.",
        (DnsProviderField("IONOS_API_KEY", "API key", secret=True, hint="In the form PREFIX.SECRET."),),
    ),
    DnsProviderForm(
        "linode",
        "Linode",
        "Create a personal access token with Read/Write access to Domains.",
        (_secret("LINODE_TOKEN", "Personal access token"),),
    ),
    DnsProviderForm(
        "netcup",
        "netcup",
        "Create an API key and an API password in the account that has the zones.",
        (
            DnsProviderField("NETCUP_CUSTOMER_NUMBER", "Customer number"),
            _secret("NETCUP_API_KEY", "API key"),
            _secret("NETCUP_API_PASSWORD", "API password"),
        ),
    ),
    DnsProviderForm(
        "ovh",
        "OVHcloud",
        "Create API keys with the rights GET, POST and DELETE for /domain/zone/*.",
        (
            DnsProviderField(
                "OVH_ENDPOINT",
                "Region",
                required=False,
                address=True,
                default="ovh-eu",
                choices=("ovh-eu", "ovh-ca", "ovh-us"),
            ),
            DnsProviderField("OVH_APPLICATION_KEY", "Application key"),
            _secret("OVH_APPLICATION_SECRET", "Application secret"),
            _secret("OVH_CONSUMER_KEY", "Consumer key"),
        ),
    ),
    DnsProviderForm(
        "porkbun",
        "Porkbun",
        "Create an API key, and enable API access for each domain.",
        (_secret("PORKBUN_API_KEY", "API key"), _secret("PORKBUN_SECRET_API_KEY", "Secret API key")),
    ),
    DnsProviderForm(
        "pdns",
        "PowerDNS",
        "In pdns.conf, set api=yes and api-key, make webserver-address reachable from all nodes, and add the nodes to "
        "webserver-allow-from.",
        (
            DnsProviderField(
                "PDNS_API_URL", "API URL", address=True, hint="For example, https://ns1.example.com:8081."
            ),
            _secret("PDNS_API_KEY", "API key"),
        ),
    ),
    DnsProviderForm(
        "rfc2136",
        "RFC 2136 (BIND, Knot)",
        "Create a TSIG key that may update the TXT records of the zones.",
        (
            DnsProviderField("RFC2136_NAMESERVER", "Primary name server", address=True, hint="HOST or HOST:PORT."),
            DnsProviderField("RFC2136_TSIG_KEY", "TSIG key name"),
            _secret("RFC2136_TSIG_SECRET", "TSIG secret"),
            DnsProviderField(
                "RFC2136_TSIG_ALGORITHM",
                "TSIG algorithm",
                required=False,
                default="hmac-sha256",
                choices=("hmac-sha256", "hmac-sha384", "hmac-sha512", "hmac-sha224", "hmac-sha1"),
            ),
        ),
    ),
    DnsProviderForm(
        "vultr",
        "Vultr",
        "Create an API key for a user with the permission Manage DNS, and allow the addresses of all nodes.",
        (_secret("VULTR_API_KEY", "API key"),),
    ),
)
DNS_PROVIDER_FORMS: Mapping[str, DnsProviderForm] = {form.name: form for form in _FORMS}

FIXED_VARIABLES: Mapping[str, Mapping[str, str]] = {
    "route53": {
        "AWS_REGION": "us-east-1",  # the service is global, but its library requires a region
        "AWS_EC2_METADATA_DISABLED": "true",  # never the host's instance role
    },
    "azuredns": {"AZURE_AUTH_METHOD": "env"},  # never the host's managed identity, or the login of the Azure CLI
}
"""The variables that a provider's process gets in addition to its fields. Only lego needs them."""
