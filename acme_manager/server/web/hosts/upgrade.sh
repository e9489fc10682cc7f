# Upgrades the agent of ACME Manager to the version that the server offers. It never installs an older version.
# With `sudo sh -s -- --dry-run`, it only compares the versions.

main() {
  prepare "$@"
  case $other_flag in
    "" | -yes | --yes) ;; # the script asks no questions
    *) fail "The upgrade has no flag $other_flag, so nothing was changed. To only compare the versions, pass --dry-run." ;;
  esac
  installed=$(installed_version)
  [ -n "$installed" ] || fail "acme-manager-client is not installed as a package on this host. Upgrade it the way it was installed: $url/ui/manual/operations/upgrade.html#upgrade-agents"
  require_package
  if ! is_older "$installed" "$version"; then
    echo "The agent is up to date: this host has $installed, and the server offers $version."
    return
  fi
  if [ -n "$dry_run" ]; then
    echo "The agent would be upgraded from $installed to $version."
    return
  fi
  install_package
  upgraded=$(installed_version)
  [ "$upgraded" = "$version" ] || fail "The package manager has left the agent at version $upgraded instead of $version. Check whether the package acme-manager-client is held or excluded."
  echo "The agent was upgraded from $installed to $version."
}

main "$@"
