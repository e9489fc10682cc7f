Requires: (/usr/bin/python3.14 or /usr/bin/python3.13 or /usr/bin/python3.12 or /usr/bin/python3.11), glibc >= 2.28, systemd
Recommends: ca-certificates
OrderWithRequires: policycoreutils, selinux-policy-targeted
%if "@PACKAGE@" == "acme-manager-server"
Recommends: acme-manager-client-packages, acme-manager-lego
Suggests: acme-manager-openbao
%endif

%pre
# What Python has compiled would keep folders that the new version doesn't have, and with them the impression that it does.
[ "$1" = 1 ] || find /usr/lib/@PACKAGE@ -name __pycache__ -prune -exec rm -rf {} +

%post
/usr/lib/@PACKAGE@/set-up "$([ "$1" != 1 ] || echo new)"
/usr/lib/@PACKAGE@/set-up-selinux || :
[ "$1" != 1 ] || systemctl preset @UNIT@.service >/dev/null 2>&1 || :
%if "@PACKAGE@" == "acme-manager-client"
for socket in @UNIT@-relay.socket @UNIT@-relay-public.socket; do
    if [ "$1" = 1 ] && [ -e /var/lib/@UNIT@-relay/$socket.enabled ]; then # in use before the package was removed
        systemctl enable --now $socket >/dev/null 2>&1 || :
    fi
done
%endif

%posttrans
/usr/lib/@PACKAGE@/compile
[ ! -d /run/systemd/system ] || systemctl daemon-reload
[ ! -d /var/lib/@UNIT@-relay ] || systemctl try-restart @UNIT@-relay.service 2>/dev/null || :

# Once after all packages, as another one may bring a library.
%transfiletriggerin -- /usr/lib/@PACKAGE@/lib/python3/site-packages
[ -d /run/systemd/system ] && /usr/lib/@PACKAGE@/may-restart && systemctl try-restart @UNIT@.service || :

%transfiletriggerpostun -- /usr/bin/python3.
if [ ! -e /usr/lib/@PACKAGE@/bin/python3 ]; then # the one that was chosen has gone
    /usr/lib/@PACKAGE@/compile
    [ -d /run/systemd/system ] && /usr/lib/@PACKAGE@/may-restart && systemctl try-restart @UNIT@.service || :
fi

%preun
if [ "$1" = 0 ]; then
    for unit in @UNIT@.service @UNIT@-backup.timer @UNIT@-relay.socket @UNIT@-relay-public.socket; do
        systemctl disable --now "$unit" >/dev/null 2>&1 || :
    done
    systemctl stop @UNIT@-relay.service 2>/dev/null || :
    find /usr/lib/@PACKAGE@ -name __pycache__ -prune -exec rm -rf {} +
fi

%postun
[ ! -d /run/systemd/system ] || systemctl daemon-reload
if [ "$1" = 0 ] && [ -e /etc/selinux/config ] && command -v semodule >/dev/null; then
%if "@PACKAGE@" == "acme-manager-client"
    semodule --priority=200 --remove=@PACKAGE@-relay 2>/dev/null || :
    # Certificates stay and keep their label, as services may be using them.
    rmdir /var/lib/@PACKAGE@ 2>/dev/null || [ ! -e /var/lib/@PACKAGE@ ] || exit 0
%endif
    semodule --priority=200 --remove=@PACKAGE@ 2>/dev/null || :
fi
