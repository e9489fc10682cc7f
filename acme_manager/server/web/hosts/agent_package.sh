# Downloads the agent's package from the server, verifies it, and installs it. The install and upgrade scripts share this.
# The server sets these variables: url, pin, packages, client_cert and client_key.

fail() {
  printf '%s\n' "$*" >&2
  exit 1
}

read_flags() {
  dry_run=
  other_flag=
  while [ $# -gt 0 ]; do
    flag=${1#-}
    flag=${flag#-}
    case $flag in
      *=*) value=${flag#*=} ;;
      *) value=${2:-} ;;
    esac
    case ${flag%%=*} in
      client.tls-cert-file) client_cert=$value ;;
      client.tls-key-file) client_key=$value ;;
      client.tls-pinned-key) pin=$value ;;
      dry-run)
        case $flag in
          dry-run=0 | dry-run=[fF] | dry-run=[fF]alse | dry-run=FALSE) ;;
          *) dry_run=1 ;;
        esac
        ;;
      *) [ "$flag" = "$1" ] || other_flag=${1%%=*} ;;
    esac
    shift
  done
}

fetch() { # PATH FILE
  set -- -o "$2" "$url$1"
  [ -z "$pin" ] || set -- -k --pinnedpubkey "$pin" "$@"
  [ -z "$client_cert" ] || set -- --cert "$client_cert" --key "$client_key" "$@"
  curl -fsS --connect-timeout 30 --speed-limit 1 --speed-time 120 "$@"
}

update_apt_lists() { # apt does not wait for this lock, whatever it is told
  for _ in $(seq 60); do
    output=$($apt update 2>&1) && return
    case $output in
      *lists/lock*) sleep 5 ;;
      *) break ;;
    esac
  done
  printf '%s\n' "$output"
  return 1
}

find_package() { # sets format and architecture; also file, version and checksum if the server has such a package
  format='' architecture=''
  if command -v apt-get >/dev/null; then
    format=deb architecture=$(dpkg --print-architecture)
  elif command -v dnf || command -v zypper || command -v yum; then
    format=rpm architecture=$(uname -m)
  fi >/dev/null
  while read -r package_format package_architecture file version checksum; do
    [ "$package_format $package_architecture" != "$format $architecture" ] || return 0
  done <<EOF
$packages
EOF
  file='' version='' checksum=''
}

require_package() {
  [ -n "$format" ] || fail "The agent needs Linux with apt, dnf, zypper or yum. For other systems, there are ACME clients: $url/ui/manual/deployment/acme-clients.html"
  [ -n "$file" ] || fail "$url has no package of the agent for this host ($format, $architecture). For amd64 and arm64, install acme-manager-client-packages from a complete release on the server: $url/ui/manual/installation/install.html#get-the-packages"
}

installed_version() { # prints nothing if the agent is not installed as a package
  if [ "$format" = deb ]; then
    dpkg-query --show --showformat='${db:Status-Status} ${Version}\n' acme-manager-client 2>/dev/null | sed -n 's/^installed //p'
  elif [ "$format" = rpm ]; then
    rpm --query --queryformat='installed %{VERSION}\n' acme-manager-client 2>/dev/null | sed -n 's/^installed //p'
  fi
}

is_older() { # VERSION VERSION
  [ "$1" != "$2" ] && [ "$(printf '%s\n' "$1" "$2" | sort -V | head -n 1)" = "$1" ]
}

install_package() {
  folder=$(mktemp -d)
  trap 'rm -rf "$folder"' EXIT
  chmod 755 "$folder"
  fetch "/install/packages/$file" "$folder/$file" || fail "The agent's package could not be downloaded from $url. Nothing has changed. Check the connection, and run the command again."
  printf '%s  %s\n' "$checksum" "$folder/$file" | sha256sum -c - >/dev/null 2>&1 ||
    fail "The downloaded $file does not have the SHA-256 checksum that the server has announced. Nothing has changed. Run the command again; if this persists, check that all nodes have the same packages."
  echo "Installing the agent. If system updates are running, the installation waits for them to finish." >&2
  if [ "$format" = deb ]; then
    export DEBIAN_FRONTEND=noninteractive
    apt="apt-get -qy -o DPkg::Lock::Timeout=600" # a new system installs its updates first
    $apt install "$folder/$file" || { update_apt_lists && $apt install "$folder/$file"; }
  elif command -v dnf >/dev/null; then
    dnf install -qy "$folder/$file"
  elif command -v zypper >/dev/null; then
    zypper --non-interactive --quiet install --allow-unsigned-rpm "$folder/$file"
  else
    yum install -qy "$folder/$file"
  fi </dev/null >"$folder/log" 2>&1 || {
    reason=$(grep -m 1 -E '^(E|Error): ' "$folder/log" || tail -n 1 "$folder/log")
    fail "The agent could not be installed; it needs Python from this system's own package sources. $reason"
  }
}

use_proxies() { # sudo removes the variables that name them; its own environment still has them
  while IFS= read -r line; do
    [ -z "$line" ] || export "$line"
  done <<EOF
$(tr '\0' '\n' <"/proc/$PPID/environ" | grep -iE '^(https?|all|no)_proxy=')
EOF
}

prepare() {
  set -eu
  [ -z "${SUDO_USER:-}" ] || use_proxies
  [ "$(id -u)" = 0 ] || fail "This needs root: write 'sudo sh' instead of 'sh'."
  read_flags "$@"
  find_package
}

