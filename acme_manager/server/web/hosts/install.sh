# Installs the ACME Manager agent, then runs `acme-manager-client setup`, which asks before it changes anything.
# Pass flags to setup after `sudo sh -s --`. Without a terminal, pass --yes.
# The server also sets these variables: code, web_server and migrate.

# Asked with a single dash, agents of all versions list the flags of setup with a single dash.
knows_target() {
  acme-manager-client setup -help 2>/dev/null | grep -A 1 '^  -target ' | grep -qF -e " $target," -e " $target."
}

lacks_feature() { # sets lack and remedy
  if [ -n "$migrate" ]; then
    lack="can't migrate a host" remedy="Create an install command for an existing certificate"
    ! acme-manager-client setup -help 2>/dev/null | grep -qE '^  -migrate([[:space:]]|$)'
  else
    lack="has no target '$target'" remedy="Check the target's spelling"
    [ -n "$target" ] && ! knows_target
  fi
}

require_newer_package() {
  installed=$(installed_version)
  if [ -z "$installed" ] || [ -z "$file" ] || ! is_older "$installed" "$version"; then
    fail "This host's agent $lack, and the server has no package that upgrades this agent. Nothing was changed. $remedy, or upgrade the agent: $url/ui/manual/operations/upgrade.html#upgrade-agents"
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
    : >/etc/acme-manager/set-ups/installed # `setup --undo` removes the package again
  elif ! acme-manager-client -help 2>/dev/null | grep -q '^  setup '; then
    require_package
    install_package
  elif lacks_feature; then
    require_newer_package
    if [ -n "$dry_run" ]; then
      echo "The agent would be upgraded from $installed to $version, and would then plan the setup. Nothing was changed."
      return
    fi
    echo "The agent $installed $lack, and is upgraded to $version." >&2
    install_package
  elif [ -n "$file" ]; then
    installed=$(installed_version)
    if [ -n "$installed" ] && is_older "$installed" "$version"; then
      echo "This host has agent $installed, and the server offers $version. See the Hosts page for the upgrade command." >&2
    fi
  fi
  [ -z "$client_cert" ] || set -- --client.tls-cert-file="$client_cert" --client.tls-key-file="$client_key" "$@"
  [ -z "$web_server" ] || [ "${target:-web-server}" != web-server ] || set -- --web-server="$web_server" "$@"
  if [ -n "$migrate" ]; then
    ! lacks_feature || fail "The agent from this server's packages $lack. Upgrade acme-manager-client-packages on the server, and run the command again."
    set -- --migrate "$@"
  fi
  export ACME_MANAGER_CODE="$code"
  # Agents up to 0.5.0 know only --pinned-key. Later agents accept it for --client.tls-pinned-key.
  acme-manager-client setup --server="$url" --pinned-key="$pin" "$@"
}

main "$@"
