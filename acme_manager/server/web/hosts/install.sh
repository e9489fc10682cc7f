# Installs the ACME Manager agent, then runs `acme-manager-client setup`, which asks before it changes anything.
# Pass flags to setup after `sudo sh -s --`. Without a terminal, pass -yes.
# The server also sets these variables: code and web_server.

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
  elif [ -n "$file" ]; then
    installed=$(installed_version)
    if [ -n "$installed" ] && is_older "$installed" "$version"; then
      echo "This host has agent $installed, and the server offers $version. See the Hosts page for the upgrade command." >&2
    fi
  fi
  [ -z "$client_cert" ] || set -- -client.tls-cert-file="$client_cert" -client.tls-key-file="$client_key" "$@"
  [ -z "$web_server" ] || set -- -web-server="$web_server" "$@"
  export ACME_MANAGER_CODE="$code"
  acme-manager-client setup -server="$url" -pinned-key="$pin" "$@"
}

main "$@"
