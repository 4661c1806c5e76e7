# Installs the certificates and settings of one member of etched. Run it with sh, as root, on the member's machine.
# With the argument `start`, it also enables and starts the unit. With `check` as the first argument, it changes nothing.
# With `settings`, it installs only the lines from settings.env. With `show`, it prints the unit and the settings that
# an installation would give, for etchedutl cluster check-settings.
# This file contains the member's keys.
set -eu
umask 077
file=/etc/etched.env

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

# Prints the settings with this member's block replaced. The other lines stay.
with_member() {
    printf '%s\n\n' "$(sed '/^# BEGIN etchedutl cluster/,$d' "$1")"
    echo '# BEGIN etchedutl cluster: install.sh replaces this block. To change a value, repeat its line below the block.'
    printf '%s\n' "$variables"
    echo '# END etchedutl cluster'
    sed '1,/^# END etchedutl cluster/d' "$1"
}

# Replaces the block from settings.env. It comes first, so that every line of the operator overrides it, even one that is
# written later. The packaged lines that it must override are comments for as long as it sets their variables.
with_shared() {
    shared=$shared packaged=$packaged awk '
        BEGIN {
            mark = "# Overridden by settings.env: "
            if (ENVIRON["shared"] != "") {
                print "# BEGIN settings.env of the cluster: install.sh replaces this block. Any line below overrides it."
                print ENVIRON["shared"] "\n# END settings.env"
            }
        }
        /^# BEGIN settings.env/, /^# END settings.env/ { next }
        /^# BEGIN etchedutl cluster/ { is_below = 1 }
        {
            text = index($0, mark) == 1 ? substr($0, length(mark) + 1) : $0
            line = text
            sub(/[ \t\r]+$/, "", line)
            if (is_below || !index("\n" ENVIRON["packaged"] "\n", "\n" line "\n") || seen[line]++) print
            else print (index("\n" ENVIRON["shared"], "\n" substr(line, 1, index(line, "="))) ? mark : "") text
        }'
}

# install_settings COMMAND: the command prints the settings, given their file.
install_settings() {
    touch $file
    cp -p $file $file.unfinished
    text=$("$1" $file)
    printf '%s\n' "$text" | with_shared >$file.unfinished
    for name in $(sed -n '/^# BEGIN settings.env/,/^# END settings.env/p' $file | grep -vxFf $file.unfinished | cut -d = -f 1 | grep -x '[A-Z0-9_]*'); do
        echo "Note: settings.env changes or removes the $name that $file had." >&2
    done
    if cmp -s $file.unfinished $file; then rm $file.unfinished; else mv $file.unfinished $file; fi
    for name in $(printf '%s\n' "$shared" | cut -d = -f 1); do
        [ "$(grep -c "^[[:space:]]*$name *=" $file)" = 1 ] ||
            echo "Note: $file has its own $name, which overrides the one in settings.env." >&2
    done
}

show() {
    unit=$(systemctl cat etched)
    printf '%s\n' "$unit"
    printf '%s\n' "$unit" | tr -d '\r' | sed -nE 's/^ *EnvironmentFile *= *-?(.*[^ ]) *$/\1/p' | while read -r path; do
        printf '\n# ENVIRONMENT FILE %s\n' "$path"
        if [ "$path" = $file ]; then
            [ -e $file ] || path=/dev/null
            with_member "$path" | with_shared
        else
            # The path may be a pattern.
            (IFS=; for each in $path; do [ ! -e "$each" ] || { cat "$each"; echo; }; done)
        fi
    done
}

main() {
    case $* in '' | start | check | 'check start' | settings | show) ;; *) fail "the only arguments are check, start, settings and show." ;; esac
    only_check=
    if [ "${1:-}" = check ]; then only_check=yes; shift; fi
    id etched >/dev/null || fail "install the etched package first."
    each_file check_file
    if grep -qs '^# BEGIN settings.env' $file && ! grep -q '^# END settings.env' $file; then
        fail "$file has a line # BEGIN settings.env, but no line # END settings.env. Add it at the end of that block."
    fi
    # A server with data ignores the list of members, and does not create the user root.
    if [ "$*" = start ] && [ -e /var/lib/etched/member/snap ] && [ ! -e /etc/etched/peer.key ]; then
        fail "/var/lib/etched has the data of an earlier server. Stop that server, and move its data aside.
To keep the data of a cluster without TLS, run manage.sh add-tls. If the data was created for this member, run install.sh without start."
    fi
    [ -z "$only_check" ] || return 0
    case $* in
        show) show; return ;;
        settings) install_settings cat; return ;;
    esac
    install -d -m 755 /etc/etched
    each_file install_file
    install_settings with_member
    if [ "$*" = start ]; then
        # The first member is ready only when a second one runs.
        systemctl enable --now --no-block etched
    fi
}

main "$@"
