# Upgrades the agent of ACME Manager to the version that the server offers. It never installs an older version.
# With `sudo sh -s -- -dry-run`, it only compares the versions.

main() {
  prepare "$@"
  installed=$(installed_version)
  [ -n "$installed" ] || fail "acme-manager-client is not installed as a package on this host. Upgrade it the way it was installed: $url/ui/manual/operations/upgrade.html#upgrade-agents"
  require_package
  if ! is_older "$installed" "$version"; then
    echo "The agent is up to date: this host has $installed, and the server offers $version."
    return
  fi
  for flag in "$@"; do
    case $flag in
      -dry-run | --dry-run)
        echo "The agent would be upgraded from $installed to $version."
        return
        ;;
    esac
  done
  install_package
  upgraded=$(installed_version)
  [ "$upgraded" = "$version" ] || fail "The package manager has left the agent at version $upgraded instead of $version. Check whether the package acme-manager-client is held or excluded."
  echo "The agent was upgraded from $installed to $version."
}

main "$@"
