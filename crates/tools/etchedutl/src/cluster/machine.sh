# The steps that manage.sh runs on the machine of a member, as root. The first argument names the step.
# New data are staged on the volumes of the old ones, and old data stay there. So a swap only renames, needs no space,
# and works if the data directory or that of the log is a mount point.
set -eu
umask 077
settings=/etc/etched.env

fail() {
    echo "Error: $1" >&2
    exit 1
}

unit() { systemctl cat etched | grep -v '^[#;]'; }

# setting FLAG VARIABLE: its last value in the unit and the settings.
setting() {
    {
        unit | sed -nE "s/.*(-$1[= ]+|ETCD_$2=)[\"']?([^\"' ]*).*/\2/p"
        sed -nE "s/^ *ETCD_$2 *= *//p" $settings | tr -d "\"'\r"
    } | sed 's|[ /]*$||' | tail -n 1
}

# Sets $data, and $log if the write-ahead log has a directory of its own.
locate() {
    [ -z "$(setting config-file CONFIG_FILE)" ] || fail "the server has a config file, so it ignores $settings."
    data=$(setting data-dir DATA_DIR) log=$(setting wal-dir WAL_DIR)
    data=${data:-/var/lib/etched}
    [ "$log" != "$data/member/wal" ] || log=
    [ "$data" != /var/lib/etched ] || [ -e $data ] || install -d -m 700 -o etched -g etched $data
    for path in "$data" ${log:+"$log"}; do
        case $path in /*) ;; *) fail "$path is not an absolute path." ;; esac
        [ -d "$path" ] || fail "the directory $path does not exist. Mount its volume, or run: install -d -m 700 -o etched -g etched '$path'"
    done
}

check_layout() {
    for path in "$data/member" "$data/member/snap" "$data/member/wal"; do
        if [ -L "$path" ] || mountpoint -q "$path" 2>/dev/null; then
            fail "$path is a link or a mount point. Mount the volume at $data instead, or specify it in ETCD_WAL_DIR."
        fi
    done
}

# The mount points in fstab, in mount units, and in the conditions of the service.
configured_volumes() {
    [ ! -e /etc/fstab ] || awk '$1 !~ /^#/ && $2 ~ /^\// { gsub(/\\040/, " ", $2); print $2 }' /etc/fstab || return
    for file in /etc/systemd/system/*.mount /run/systemd/*/*.mount /usr/lib/systemd/system/*.mount; do
        [ ! -e "$file" ] || sed -n 's/^ *Where *= *//p' "$file" || return
    done
    unit | sed -nE 's,^ *(Condition|Assert)PathIsMountPoint *= *[|]?/,/,p'
}

# Fails if a volume above or below this directory is not mounted.
check_mounted() {
    real=$(realpath -m "$1")
    volumes=$(configured_volumes)
    echo "$volumes" | while read -r volume; do
        volume=$(realpath -m "${volume:-/}")
        case $real/ in "$volume"/*) ;; *) case $volume in "$real"/*) ;; *) continue ;; esac ;; esac
        mountpoint -q "$volume" || fail "the volume $volume is not mounted."
    done
}

# A running server still has its data after the files were deleted or moved. One in another network cannot be this member.
check_no_open_data() {
    network=$(readlink /proc/self/ns/net)
    own=$(realpath "$data")/member/snap/db
    for process in $(find /proc/[0-9]*/fd \( -lname '*/snap/db*' ! -lname "$own" -o -lname '*-????????????????.wal*' \) 2>/dev/null | cut -d / -f 3); do
        [ "$(readlink "/proc/$process/ns/net")" != "$network" ] || fail "process $process is running with the data of a member."
    done
}

# Succeeds only if this machine certainly has no data of a member, apart from what set_aside has put away.
# It leaves out the database, which a server creates even if it fails to start. Without a log, that server cannot serve.
check_wiped() {
    unit >/dev/null || fail "cannot read the unit."
    [ ! -e $settings ] || cat $settings >/dev/null
    if unit | grep '^ *EnvironmentFile *= *[^ ]' | grep -qv "= *-\?$settings *\$"; then
        fail "the unit has settings outside $settings, which may specify other directories."
    fi
    locate
    for path in "$data" ${log:+"$log"} /var/lib/etched; do
        check_mounted "$path"
        [ -e "$path" ] || continue
        database=./member/snap/db
        [ "$path" = "$data" ] || database=
        found=$(cd "$path" && find . -path ./before -prune -o -type f \( -path "$database" -o -path ./member/margin \) -o \
            ! -type d \( -type l -o -name db -o -name '*.wal*' -o -path './member*' -o -path './staged*' -o -path './lost+found/*' \) \
            -print -quit) || fail "cannot read $path."
        [ -z "$found" ] || fail "$path/${found#./} exists."
    done
    check_no_open_data
}

# Also requires that no entry was ever applied to the database. The server must be stopped.
check_empty() {
    check_wiped
    [ ! -e "$data/member/snap/db" ] || etchedutl recover --without-log "$data" 2>&1 | grep -q 'its database is still empty' ||
        fail "$data/member/snap/db exists, and may have data."
}

start() { systemctl enable --now --no-block etched; }
# A reboot must not start a member with the old data, or with half of the new ones.
stop() { systemctl disable --now etched; }

is_off() {
    case $(systemctl is-active etched) in inactive | failed) ;; *) return 1 ;; esac
    [ "$(systemctl is-enabled etched)" != enabled ]
}

restart() {
    systemctl stop etched
    start
}

discard() {
    locate
    rm -rf "$data/staged" "$data/staged.db" "$data/this-member" ${log:+"$log/staged"}
}

prepare() {
    discard
    check_layout
    trap 'rm -rf "$data/staged.db" "$data/this-member"' EXIT
    trap 'exit 1' HUP INT PIPE TERM
}

# Reads the snapshot from standard input.
restore() {
    prepare
    cat >"$data/staged.db"
    etchedutl snapshot restore "$data/staged.db" "$@" --data-dir "$data/staged" --wal-dir="${log:+$log/staged}"
}

compare() {
    prepare
    for argument; do
        shift
        case $argument in /*) [ -e "$argument" ] || fail "$argument does not exist." ;; esac
        # etchedutl recover looks for the log in a given directory, and puts no new data below it. So it gets links.
        if [ "${argument%/}" = "$data" ]; then
            argument=$data/this-member
            mkdir -p "$argument/member"
            ln -s "$data"/member/* "$argument/member"
            [ -z "$log" ] || ln -sfn "$log" "$argument/member/wal"
        fi
        set -- "$@" "$argument"
    done
    systemctl stop etched
    etchedutl recover "$@"
}

recover() {
    locate
    compare "$@" --data-dir="$data/staged" --wal-dir="${log:+$log/staged}"
}

set_aside() {
    before=before/$(date -u +%Y%m%dT%H%M%SZ)-$$
    if [ -e "$data/member" ]; then
        mkdir -p "$data/$before"
        mv "$data/member" "$data/$before"
        [ -z "$log" ] || ln -s "$log/$before" "$data/$before/member/wal"
        echo "The previous data is in $data/$before${log:+ and $log/$before}."
    fi
    [ -n "$log" ] || return 0
    mkdir -p "$log/$before"
    find "$log/" -maxdepth 1 -type f \( -name '*.wal*' -o -name '*.tmp' -o -name lost-entries \) -exec mv -t "$log/$before" {} +
}

swap() {
    locate
    chown -R etched:etched "$data/staged/member" ${log:+"$log/staged"}
    chown etched:etched "$data" ${log:+"$log"}
    set_aside
    [ -z "$log" ] || mv "$log"/staged/* "$log"
    mv "$data/staged/member" "$data"
    discard
    sync "$data" ${log:+"$log"}
}

# Leaves a machine that can become a new member.
retire() {
    locate
    stop
    rm -f /etc/etched/server.key /etc/etched/peer.key /etc/etched/root-password /etc/etched/ca-step
    set_aside
}

# Former data may be the only copy of some writes, so only the administrator deletes them.
show_space() {
    locate
    for path in "$data" ${log:+"$log"}; do
        echo "$path has $(df -Pm "$path" | tail -n 1 | tr -s ' ' | cut -d ' ' -f 4) MiB of free space."
        [ ! -d "$path/before" ] ||
            echo "The previous data uses $(du -sm "$path/before" | cut -f 1) MiB. If the member needs that space, move or delete $path/before."
    done
}

# The data of such a server have peer URLs with http, so settings with https would cut it off at its next start.
refuse_data_without_tls() {
    [ ! -e /etc/etched/peer.key ] && [ -z "$(setting config-file CONFIG_FILE)" ] || return 0
    case $(setting listen-peer-urls LISTEN_PEER_URLS) in *https:*) return 0 ;; esac
    data=$(setting data-dir DATA_DIR)
    [ ! -e "${data:-/var/lib/etched}/member/snap" ] || fail "this machine has data, but no TLS between members. Run manage.sh add-tls.
If the data was created for this member's https URL, run its install.sh on the machine."
}

# The stages in which a running cluster gets TLS:
#   1  The member can connect to others with TLS. Clients may use TLS.
#   2  Other members must use TLS.
#   3  Clients must use TLS. A member that has begun with TLS is at this stage.
tls_reached() {
    locate
    if unit | sed -E 's/--?(data|wal)-dir//g' | grep -Eq -- ' --?(name|listen|advertise|initial|peer|cert|key|trusted|client)[-=]| --name '; then
        fail "the unit has flags for names, URLs or TLS. Move them to $settings as environment variables."
    fi
    if [ -e /etc/etched/tls-stage ]; then
        cat /etc/etched/tls-stage
    elif grep -q '^# BEGIN etchedutl cluster' $settings; then
        echo 3
    else
        case $(setting listen-peer-urls LISTEN_PEER_URLS) in *https:*) fail "the members already use TLS." ;; esac
        echo 0
    fi
}

tls_mark() {
    install -d -m 755 /etc/etched
    echo "$1" >/etc/etched/tls-stage
}

tls_restart() {
    block=$(sed -n '/^# BEGIN etchedutl cluster/,/^# END etchedutl cluster/p' $settings)
    cp -p $settings $settings.unfinished
    {
        sed '/^# BEGIN add-tls/,/^# END add-tls/d' $settings
        echo '# BEGIN add-tls'
        # Even an empty store keeps its state of authentication.
        echo 'ETCD_ROOT_PASSWORD_FILE='
        [ "$1" -ge 2 ] || echo "$block" | sed -n '/_PEER_URLS=/s/https:/http:/p; /PEER_CLIENT_CERT_AUTH=/s/true/false/p'
        [ "$1" -ge 3 ] || echo "$block" | sed -nE '/ADVERTISE_CLIENT/s/https:/http:/p; /LISTEN_CLIENT/s/https:(.*)/&,http:\1/p'
        echo '# END add-tls'
    } >$settings.unfinished
    mv $settings.unfinished $settings
    restart
}

"$@"
