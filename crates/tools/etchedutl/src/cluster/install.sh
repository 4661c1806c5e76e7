# Installs the certificates and settings of one member of etched. Run it with sh, as root, on the member's machine.
# With the argument `start`, it also enables and starts the unit. With `check` as the first argument, it changes nothing.
# This file contains the member's keys.
set -eu
umask 077

# CONTENTS

fail() {
    echo "Nothing was installed: $1" >&2
    exit 1
}

check_file() {
    [ -e "/etc/etched/$1" ] || return 0
    case $1 in
        *.key)
            [ "$(cat "/etc/etched/$1")" = "$2" ] ||
                fail "/etc/etched/$1 contains a different key. If this is the right machine, move /etc/etched away." ;;
        ca-step)
            [ "$(cat "/etc/etched/$1")" -le "$2" ] ||
                fail "this copy of the cluster directory predates the last CA rotation. Use the current one.
To revert to the previous CAs, which locks out clients of the newer ones, delete /etc/etched/$1 on all machines." ;;
    esac
}

# A running server never sees half of a file.
install_file() {
    new=/etc/etched/.unfinished
    rm -f $new
    printf '%s\n' "$2" >$new
    case $1 in
        *.crt) chmod 644 $new ;;
        *) chown etched:etched $new ;;
    esac
    mv $new "/etc/etched/$1"
}

# Replaces one block of the settings. The other lines stay.
install_settings() {
    file=/etc/etched.env
    touch $file
    cp -p $file $file.unfinished
    {
        printf '%s\n\n' "$(sed '/^# BEGIN etchedutl cluster/,$d' $file)"
        echo '# BEGIN etchedutl cluster: install.sh replaces this block. To change a value, repeat its line below the block.'
        printf '%s\n' "$variables"
        echo '# END etchedutl cluster'
        sed '1,/^# END etchedutl cluster/d' $file
    } >$file.unfinished
    mv $file.unfinished $file
}

main() {
    case $* in '' | start | check | 'check start') ;; *) fail "the only arguments are check and start." ;; esac
    only_check=
    if [ "${1:-}" = check ]; then only_check=yes; shift; fi
    id etched >/dev/null || fail "install the etched package first."
    each_file check_file
    # A server with data ignores the list of members, and does not create the user root.
    if [ "$*" = start ] && [ -e /var/lib/etched/member/snap ] && [ ! -e /etc/etched/peer.key ]; then
        fail "/var/lib/etched has the data of an earlier server. Stop that server, and move its data aside.
To keep the data of a cluster without TLS, run manage.sh add-tls. If the data was created for this member, run install.sh without start."
    fi
    [ -z "$only_check" ] || return 0
    install -d -m 755 /etc/etched
    each_file install_file
    install_settings
    if [ "$*" = start ]; then
        # The first member is ready only when a second one runs.
        systemctl enable --now --no-block etched
    fi
}

main "$@"
