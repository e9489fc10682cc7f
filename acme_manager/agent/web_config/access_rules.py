"""Recognizes the sites whose access rules deny the start page to all public addresses."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import ip_network

from acme_manager.agent.web_config.model import Directive, list_arguments

_ALL_ADDRESSES = frozenset({"all", "0.0.0.0/0"})
_LOCAL_SOURCES = frozenset({"unix:", "localhost"})
_MIN_PRIVATE_PREFIX_BITS = 7  # of fc00::/7
_IPV4_OCTETS = 4
_APACHE_REQUIREMENTS = frozenset({"require", "requireall", "requireany"})
_APACHE_LEGACY_RULES = frozenset({"order", "allow", "deny"})


def is_internal_site(block: Directive, inherited_rules: Sequence[Directive]) -> bool:
    """Return True if a `server` of nginx or a virtual host of Apache admits no public address to its start page.

    A rule that can't be judged, such as a host name, a variable or an alternative password, counts as public access.
    """
    if block.name == "virtualhost":
        return _is_internal_virtual_host(block, inherited_rules)
    locations = [child.children for child in block.children if child.name == "location" and child.words[-1] == "/"]
    contexts = [*locations, block.children, inherited_rules]  # a context with a setting inherits none
    if "any" in next(filter(None, (list_arguments(context, "satisfy") for context in contexts)), ()):
        return False
    rules_by_context = ([item for item in context if item.name in {"allow", "deny"}] for context in contexts)
    for rule in next(filter(None, rules_by_context), ()):
        if rule.name == "allow" and not _is_private(rule.words[-1]):
            return False
        if rule.name == "deny" and rule.words[-1] in _ALL_ADDRESSES:
            return True
    return False


def select_inherited_rules(directives: Sequence[Directive]) -> Sequence[Directive]:
    """Return the `inherited_rules` for `is_internal_site`, from nginx's `http` or Apache's main configuration."""
    names = {"allow", "deny", "satisfy", "documentroot", "directory", "location"}
    return [directive for directive in directives if directive.name in names]


def _is_internal_virtual_host(block: Directive, inherited_rules: Sequence[Directive]) -> bool:
    requirements: Sequence[Directive] = ()
    legacy_rules: Sequence[Directive] = ()
    for section in _list_start_page_sections(block, inherited_rules):  # a later section's rules replace all others
        requirements = [child for child in section.children if child.name in _APACHE_REQUIREMENTS] or requirements
        legacy_rules = [child for child in section.children if child.name in _APACHE_LEGACY_RULES] or legacy_rules
    has_private_requirements = bool(requirements) and not any(map(_may_admit_public, requirements))
    return has_private_requirements or _deny_public(legacy_rules)


def _list_start_page_sections(block: Directive, inherited_rules: Sequence[Directive]) -> Iterator[Directive]:
    """Yield the sections that apply to the path `/`, in the order in which Apache merges them."""
    # Distributions deny the whole file system, which says nothing about a site.
    inherited = [item for item in inherited_rules if item.name != "directory" or item.words[1] != "/"]
    directives = [*inherited, *block.children]
    if any(item.name == "proxypass" and item.words[1] == "/" for item in block.children):
        yield from (item for item in block.children if item.name == "proxy" and item.words[1] == "*")
    else:
        for root in list_arguments(directives, "documentroot")[-1:]:
            folders = [item for item in directives if item.name == "directory"]
            parents = [item for item in folders if f"{root}/".startswith(f"{item.words[1].rstrip('/')}/")]
            yield from sorted(parents, key=lambda item: len(item.words[1].rstrip("/")))
    yield from (item for item in directives if item.name == "location" and item.words[1] == "/")


def _may_admit_public(requirement: Directive) -> bool:
    match [word.lower() for word in requirement.words]:
        case ["requireall"]:
            return all(map(_may_admit_public, requirement.children))
        case ["requireany"]:
            return any(map(_may_admit_public, requirement.children))
        case ["require", "local"] | ["require", "all", "denied"]:
            return False
        case ["require", "ip" | "host", *sources]:
            return not all(map(_is_private, sources))
    return True


def _deny_public(legacy_rules: Sequence[Directive]) -> bool:
    """Return True if the rules of mod_access_compat admit no public address."""
    allowed = [word for word in list_arguments(legacy_rules, "allow") if word.lower() != "from"]
    denies_all = "all" in map(str.lower, list_arguments(legacy_rules, "deny"))
    if "allow,deny" in map(str.lower, list_arguments(legacy_rules, "order")):
        return denies_all or all(map(_is_private, allowed))
    return denies_all and all(map(_is_private, allowed))


def _is_private(source: str) -> bool:
    """Return True for an address or a network without public addresses. Apache also accepts `10` for 10.0.0.0/8."""
    octets = source.removesuffix(".").split(".")
    if len(octets) < _IPV4_OCTETS and all(map(str.isdecimal, octets)):
        source = f"{'.'.join(octets + ['0'] * (_IPV4_OCTETS - len(octets)))}/{8 * len(octets)}"
    try:
        network = ip_network(source, strict=False)
    except ValueError:
        return source in _LOCAL_SOURCES
    has_public_end = network.network_address.is_global or network.broadcast_address.is_global
    return network.prefixlen >= _MIN_PRIVATE_PREFIX_BITS and not has_public_end
