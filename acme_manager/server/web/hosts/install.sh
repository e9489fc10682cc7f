# Installs the ACME Manager agent, then runs `acme-manager-client setup`, which asks before it changes anything.
# Pass flags to setup after `sudo sh -s --`. Without a terminal, pass -yes.
# The server also sets these variables: code and web_server.

knows_target() {
  acme-manager-client setup -help 2>/dev/null | grep -A 1 '^  -target ' | grep -qF -e " $target," -e " $target."
}

require_newer_package() {
  installed=$(installed_version)
  if [ -z "$installed" ] || [ -z "$file" ] || ! is_older "$installed" "$version"; then
    fail "This host's agent has no target '$target', and the server has no package that upgrades this agent. Nothing was changed. Check the target's spelling, or upgrade the agent: $url/ui/manual/operations/upgrade.html#upgrade-agents"
  fi
}

main() {
  prepare "$@"
  if [ -n "$dry_run" ] && ! acme-manager-client -help 2>/dev/null | grep -q '^  setup '; then
    require_package
    echo "The agent $version would be installed, and would then plan the setup. Nothing was changed."
    return
  elif ! command -v acme-manager-client >/dev/null; then
    require_package
    install_package
    mkdir -p /etc/acme-manager/set-ups
    : >/etc/acme-manager/set-ups/installed # `setup -undo` removes the package again
  elif ! acme-manager-client -help 2>/dev/null | grep -q '^  setup '; then
    require_package
    install_package
  elif [ -n "$target" ] && ! knows_target; then
    require_newer_package
    if [ -n "$dry_run" ]; then
      echo "The agent would be upgraded from $installed to $version, and would then plan the setup. Nothing was changed."
      return
    fi
    echo "The agent $installed has no target '$target', and is upgraded to $version." >&2
    install_package
  elif [ -n "$file" ]; then
    installed=$(installed_version)
    if [ -n "$installed" ] && is_older "$installed" "$version"; then
      echo "This host has agent $installed, and the server offers $version. See the Hosts page for the upgrade command." >&2
    fi
  fi
  [ -z "$client_cert" ] || set -- -client.tls-cert-file="$client_cert" -client.tls-key-file="$client_key" "$@"
  [ -z "$web_server" ] || [ "${target:-web-server}" != web-server ] || set -- -web-server="$web_server" "$@"
  export ACME_MANAGER_CODE="$code"
  acme-manager-client setup -server="$url" -pinned-key="$pin" "$@"
}

main "$@"
