# Installs the ACME Manager agent, then runs `acme-manager-client setup`, which asks before it changes anything.
# Pass flags to setup after `sudo sh -s --`. Without a terminal, pass --yes.
# The server also sets these variables: code, web_server, migrate and oldest_supported.

# The agent of the Go program has the same name, but no setup command.
has_setup() {
  acme-manager-client -help 2>/dev/null | grep -q '^  setup '
}

is_unsupported() {
  running=$(acme-manager-client --version 2>/dev/null | sed -n '1s/.*, version \([0-9][^ ]*\).*/\1/p')
  [ -n "$running" ] && is_older "$running" "$oldest_supported"
}

fail_as_unsupported() { # REASON
  fail "This host has agent $running, but the server needs $oldest_supported or later, and $1. Upgrade the agent, and run the command again: $url/ui/manual/operations/upgrade.html#upgrade-agents"
}

main() {
  prepare "$@"
  installed=$(installed_version)
  if ! has_setup; then
    require_package
    if [ -n "$dry_run" ]; then
      echo "The agent $version would be installed, and would then plan the setup. Nothing was changed."
      return
    fi
    had_agent=$(command -v acme-manager-client || :)
    install_package
    if [ -z "$had_agent" ]; then
      mkdir -p /etc/acme-manager/set-ups
      : >/etc/acme-manager/set-ups/installed # `setup --undo` removes the package again
    fi
  elif is_unsupported; then
    [ -n "$installed" ] || fail_as_unsupported "the agent is not installed as a package"
    [ -n "$file" ] && is_older "$installed" "$version" || fail_as_unsupported "has no newer package for this host"
    if [ -n "$dry_run" ]; then
      echo "The agent would be upgraded from $installed to $version, and would then plan the setup. Nothing was changed."
      return
    fi
    echo "The agent $installed is too old for this server, and is upgraded to $version." >&2
    install_package
    ! is_unsupported || fail_as_unsupported "the package manager has not upgraded the agent"
  elif [ -n "$file" ] && [ -n "$installed" ] && is_older "$installed" "$version"; then
    echo "This host has agent $installed, and the server offers $version. See the Hosts page for the upgrade command." >&2
  fi
  [ -z "$client_cert" ] || set -- --client.tls-cert-file="$client_cert" --client.tls-key-file="$client_key" "$@"
  [ -z "$web_server" ] || [ "${target:-web-server}" != web-server ] || set -- --web-server="$web_server" "$@"
  [ -z "$migrate" ] || set -- --migrate "$@"
  export ACME_MANAGER_CODE="$code"
  acme-manager-client setup --server="$url" --client.tls-pinned-key="$pin" "$@"
}

main "$@"
