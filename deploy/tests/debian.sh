#!/usr/bin/env bash
# Runs the commands of docs/install.md for the Debian package and the archive, in a throwaway Debian 12 container with
# systemd and without a network.
#
#   deploy/tests/debian.sh PACKAGE
#
# The archive and SHA256SUMS must be beside PACKAGE, as `cargo xtask dist` writes them. Requires root, and the packages
# debootstrap and systemd-container. To reuse the base system between runs, set DEBIAN_BASE to a path for it.
set -uo pipefail
package=$(realpath -e "${1:?usage: deploy/tests/debian.sh PACKAGE}") || exit
cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit
# shellcheck source=deploy/tests/lib.sh
source deploy/tests/lib.sh

base=${DEBIAN_BASE:-$work/base}
root=$work/root
cgroup=$(findmnt --types cgroup2 --first-only --noheadings --output TARGET)/skald-debian-$$ || exit
version=$(dpkg-deb --field "$package" Version) || exit
archive=${package%/*}/skald-$version-linux-$(dpkg-deb --field "$package" Architecture).tar.gz

create_root() {
    [[ -d $base ]] || debootstrap --variant=minbase --include=systemd,dbus,sudo,curl,ca-certificates bookworm "$base" || return
    cp -a "$base" "$root" || return
    echo 'APT::Get::Assume-Yes "true";' >"$root/etc/apt/apt.conf.d/assume-yes"
    echo '127.0.0.1 localhost' >"$root/etc/hosts"
    mkdir "$root/release" "$root/next"
    cp "$package" "$archive" "${package%/*}/SHA256SUMS" "$root/release"
}

# The same files with a higher version exercise the maintainer scripts. `cargo system-test upgrade` tests the formats.
create_next_version() {
    dpkg-deb --raw-extract "$package" "$work/next" &&
        sed -i 's/^Version: .*/&+next/' "$work/next/DEBIAN/control" &&
        dpkg-deb -Znone --build "$work/next" "$root/next"
}

# With its own processes, cgroup tree and /run, systemd-nspawn neither needs nor affects a systemd on the host.
boot() {
    mkdir "$cgroup" || return
    (
        echo "$BASHPID" >"$cgroup/cgroup.procs" || exit
        exec unshare --cgroup --pid --mount-proc --kill-child \
            sh -ec 'umount --lazy /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup; mount -t tmpfs none /run; "$@"' - \
            systemd-nspawn --directory "$root" --hostname localhost --boot --private-network --register no --keep-unit \
            --link-journal no --console passive
    ) &
    container=$!
    within 60 inside systemctl is-active multi-user.target
}

power_off() {
    if [[ -n ${container:-} ]]; then
        inside systemctl start --no-block poweroff.target || kill -KILL "$container"
        wait "$container"
        container=''
    fi
    [[ ! -d $cgroup ]] || find "$cgroup" -depth -type d -delete
}

inside() {
    local init
    init=$(head -n 1 "$cgroup/payload/init.scope/cgroup.procs") || return
    nsenter --target "$init" --all env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin "$@"
}

# documented HEADING [DIRECTORY]: runs the `sh` blocks under a heading of docs/install.md.
documented() {
    local commands
    commands=$(awk -v wanted="$1" '/^```/ { in_block = $0 == "```sh"; next }
        !in_block && sub(/^#+ /, "") { heading = $0 }
        in_block && heading == wanted' docs/install.md)
    [[ -n $commands ]] && inside bash -exc "cd ${2:-/release}; $commands"
}

fails() { ! "$@"; }
prints() {
    local actual
    actual=$("${@:2}")
    echo "$actual"
    [[ $actual == "$1" ]]
}
property() { inside systemctl show skald --value --property "$1"; }
is_ready() { within 60 inside curl -fsS 127.0.0.1:3100/ready; }
has_retention() { inside curl -fsS 127.0.0.1:3100/config | grep 'retention_enabled: true'; }

# Pushes one more line, and expects every line so far exactly once.
lines=0
keeps_logs() {
    lines=$((lines + 1))
    is_ready && inside skald push --label job=test <<<"$lines" &&
        inside curl -fsSG 127.0.0.1:3100/api/v1/entries -d format=text --data-urlencode 'query={job="test"}' |
        sort -n | diff - <(seq "$lines")
}

# check_replacement VERSION COMMAND…: checks a command that replaces the package while the service runs.
check_replacement() {
    local invocation
    invocation=$(property InvocationID)
    check "apt succeeds" "${@:2}"
    check "version $1 is installed" prints "$1" inside dpkg-query --show --showformat '${Version}' skald
    check "the service restarted" fails prints "$invocation" property InvocationID
    check "logs are kept" keeps_logs
    check "the configuration is kept" has_retention
}

trap 'power_off; cleanup' EXIT

section "container"
check "create the root" create_root || exit
check "create the next version" create_next_version || exit
check "boot" boot || exit

section "install"
check "checksums" documented "Release files"
check "install" documented "Debian package" || exit
check "runs as skald" prints skald inside stat -c %U "/proc/$(property MainPID)"
check "stores logs" keeps_logs
check "configure" documented "Configure"
check "logs survive a restart" keeps_logs
check "the configuration applies" has_retention
check "back up" documented "Back up"
check "the group can read the tables" inside sudo -u nobody -g skald grep -r --count PAR1 /var/lib/skald/tables
check "others cannot" fails inside sudo -u nobody ls /var/lib/skald/tables
check "kill the server" inside systemctl kill --signal KILL skald
check "systemd restarts it" keeps_logs
power_off
check "reboot" boot || exit
check "starts at boot" keeps_logs

section "reinstall"
check_replacement "$version" inside apt install --reinstall "/release/${package##*/}"
section "upgrade"
check_replacement "$version+next" documented "Upgrade" /next

section "remove and install again"
check "remove" documented "Remove"
check "the service stopped cleanly" prints inactive property ActiveState
check "install" documented "Debian package"
check "the service is enabled" prints enabled property UnitFileState
check "logs are kept" keeps_logs
check "the configuration is kept" has_retention

section "upgrade a disabled service"
check "disable" inside systemctl disable --now skald
check "upgrade" documented "Upgrade" /next
check "it stays disabled" prints disabled property UnitFileState
check "it stays stopped" prints inactive property ActiveState

section "purge"
check "purge" inside apt purge skald
check "the configuration is gone" test ! -e "$root/etc/skald"
check "install" documented "Debian package"
check "logs are kept" keeps_logs
check "delete everything" documented "Delete everything"
check "nothing remains" prints "" find "$root"/{etc,usr,var/lib} -name '*skald*'

section "archive"
lines=0
check "install" documented "Archive"
check "stores logs" keeps_logs
check "the collector starts" inside skald-collector --version

summary
