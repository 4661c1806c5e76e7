# Runs the procedures of this cluster on its machines, as root over ssh. It needs etchedutl and etcdctl.
# Each procedure checks before it stops a member, and can be run again after a failure.
# `etchedutl cluster` writes this file again, so do not edit it.
set -eu

quote() { for word; do printf "'%s' " "$(printf %s "$word" | sed "s/'/'\\\\''/g")"; done; }
# Quotes a word of a suggested command, if a shell would change it.
suggest() { case $1 in *[!A-Za-z0-9/._:,@-]*) quote "$1" | sed '$s/ $//' ;; *) printf %s "$1" ;; esac; }
self=$(suggest "$0")

usage() {
    cat >&2 <<END
Usage: sh $self PROCEDURE
  start                        install the files, and start all members (a new, empty cluster if all were wiped)
  install                      install changed files and settings.env, without a restart
  restart                      install settings.env, and restart one member at a time
  change-ca trust|sign|finish  run one step of a CA rotation
  add NAME=HOST                add a member if its settings fit the cluster, and promote it
  remove NAME [--lost]         remove a member; with --lost, do not connect to its machine
  move NAME=HOST               tell the cluster the new address of a member
  restore FILE [BUMP]          replace all data with a snapshot, and raise its revision by BUMP
  recover NAME DIR... [FLAGS]  run etchedutl recover on that machine; --apply makes it a new cluster
  add-tls                      enable TLS on a running cluster; clients may still connect without it
  require-tls                  after add-tls, refuse clients without TLS
ETCHED_SSH is the command to use instead of ssh, or "local" for this machine.
ETCHED_WAIT is the number of seconds to wait for a member (default: 300).
ETCHED_CHECK_SETTINGS=no skips the checks of the settings on the machines.
END
    exit 128
}

dir=$(CDPATH='' cd -- "$(dirname -- "$0")" && pwd)
wait_seconds=${ETCHED_WAIT:-300}
export ETCDCTL_CACERT="$dir/admin/ca.crt" ETCDCTL_CERT="$dir/admin/client.crt" ETCDCTL_KEY="$dir/admin/client.key"
unset ETCDCTL_WRITE_OUT
# The scheme with which this script connects to the client ports.
scheme=https
# The members on whose machines new data wait for their use.
staged=
had_started=
# The contents of cluster.json before a restore or a recovery has changed them.
old_plan=

fail() {
    echo "Error: $1" >&2
    exit 1
}

finish() {
    code=$?
    for staged_member in $staged; do machine "$staged_member" discard </dev/null || true; done
    # The old cluster remains. With the state `new`, a later start could form an empty cluster beside it.
    if [ -n "$staged" ] && [ -n "$had_started" ]; then
        # The old plan has that cluster's token, and shows which members were added to it.
        [ -z "$old_plan" ] || printf '%s\n' "$old_plan" >"$dir/cluster.json" || true
        cluster_tool init --finish || true
    fi
    case $code in 0 | 128) ;; *) echo "The procedure is not finished. Fix the problem above, and run the command again." >&2 ;; esac
    exit $code
}

# The members of the cluster directory.

# The command's advice is for those who work without this script. Only its notes about new keys are shown.
cluster_tool() {
    advice=$(etchedutl cluster "$@" --dir "$dir")
    echo "$advice" | grep 'was missing' || true
}

members() { cut -d ' ' -f 1 "$dir/members.txt"; }
others() { members | grep -Fxv -- "$1" || true; }
is_member() { members | grep -Fxq -- "$1"; }
was_member() { ls -d "$dir/removed/$1"-????????/install.sh >/dev/null 2>&1; }

column() {
    while read -r row; do
        case $row in "$1 "*) echo "$row" | cut -d ' ' -f "$2" ;; esac
    done <"$dir/members.txt"
}

host() { column "$1" 2; }
peer_url() { column "$1" 3; }
endpoints() { for member; do column "$member" 4; done | sed "s/^https/$scheme/" | paste -s -d , -; }
variable() { sed -n "s/^ETCD_$2=//p" "$dir/members/$1/etched.env"; }
# Only the first members have the password for a new store.
was_added() { [ -z "$(variable "$1" ROOT_PASSWORD_FILE)" ]; }
first_host() { echo "${1#*=}" | cut -d , -f 1 | tr -d '[]' | tr '[:upper:]' '[:lower:]'; }

# Their machines.

remote() {
    if [ "${ETCHED_SSH:-}" = local ]; then sh -c "$2"; else ${ETCHED_SSH:-ssh -o ConnectTimeout=20} "root@$1" "$2"; fi
}

# has_key HOST FILE...: whether the machine answers, and has one of these peer keys.
has_key() {
    key=$(remote "$1" 'cat /etc/etched/peer.key 2>/dev/null' </dev/null) || return 1
    shift
    for key_file; do [ ! -e "$key_file" ] || [ "$key" != "$(cat "$key_file")" ] || return 0; done
    return 1
}

installer() { remote "$(host "$1")" "sh -s ${2:-}" <"$dir/members/$1/install.sh"; }

# machine NAME STEP...: runs a step of machine.sh.
machine() {
    target=$(host "$1")
    shift
    remote "$target" "sh -c $(quote "$(cat "$dir/machine.sh")" machine.sh "$@")"
}

# step NAME STEP...: like `machine`, but prints a progress line first.
step() {
    case $2 in
        show_space) echo "$1: checking free disk space" ;;
        retire) echo "$1: stopping the member, deleting its TLS keys and moving its data aside" ;;
        swap) echo "$1: switching to the new data" ;;
        compare) echo "$1: comparing the data directories" ;;
        tls_restart) echo "$1: restarting with new TLS settings" ;;
        *) echo "$1: $2" ;;
    esac
    machine "$@" </dev/null
}

# check_settings NAME [--compare]: whether the member would start with the settings that install.sh would give it.
# Without a line in settings.env, only a member that joins is checked.
check_settings() {
    [ "${ETCHED_CHECK_SETTINGS:-}" != no ] || return 0
    if [ $# = 1 ] && grep -qx "shared=''" "$dir/members/$1/install.sh"; then return 0; fi
    service=$(installer "$1" show) || return
    printf '%s\n' "$service" | etchedutl cluster check-settings "$@" --dir "$dir" >&2
}

check_machine() {
    { installer "$1" "check ${2:-}" && check_settings "$1"; } || fail "the machine of $1 ($(host "$1")) is not ready."
}
check_machines() { for each in $(members); do check_machine "$each" "${1:-}"; done; }

# Fails if the machine knows of members that the cluster directory lacks. They would go on as a second cluster.
check_known_members() {
    cluster=$(machine "$1" setting initial-cluster INITIAL_CLUSTER </dev/null) || return
    for other in $(echo "$cluster" | tr , '\n' | cut -d = -f 1); do
        is_member "$other" || was_member "$other" ||
            fail "the settings of $1 list the member $other, which is missing from this cluster directory. Use an up-to-date copy.
If it is lost, disable the unit of $other, and run: etchedutl cluster add-member $other=HOST --dir $(suggest "$dir")"
    done
}

install_all() {
    check_machines "${1:-}"
    for each in $(members); do machine "$each" refuse_data_without_tls </dev/null; done
    for each in $(members); do
        echo "$each: ${1:-install}"
        installer "$each" "${1:-}"
    done
}

# install_each NAME...: goes on after a machine has failed, and leaves the names of such members in $failed_members.
install_each() {
    failed_members=
    for each; do
        echo "$each: install"
        { check_settings "$each" && installer "$each"; } || failed_members="$failed_members $each"
    done
}

# A member whose settings name only itself would start a second cluster after it has lost its data.
update_others() {
    cluster_tool init --finish
    install_each $(others "$1")
    [ -z "$failed_members" ] || echo "Warning: these members still have their old settings:$failed_members. Later, run: sh $self install" >&2
}

# The running cluster.

# ctl NAMES ARGUMENTS...: runs etcdctl with these members as its endpoints.
ctl() {
    urls=$(endpoints $1)
    shift
    ETCDCTL_ENDPOINTS=$urls etcdctl "$@" </dev/null
}

# retry FAILURE COMMAND...: repeats a command until it succeeds, and leaves its output in $output.
retry() {
    failure=$1 deadline=$(($(date +%s) + wait_seconds)) next_notice=$(($(date +%s) + 10))
    shift
    until output=$("$@" 2>&1); do
        [ "$(date +%s)" -lt $deadline ] || fail "$failure: $(echo "$output" | tail -n 1)"
        if [ "$(date +%s)" -ge $next_notice ]; then
            echo "Retrying for up to $wait_seconds s: $failure: $(echo "$output" | tail -n 1)" >&2
            next_notice=$((next_notice + 60))
        fi
        sleep 0.5
    done
}

# A linearizable read shows that the member has a quorum, and has caught up.
await() { for awaited; do retry "$awaited is not serving at $(endpoints "$awaited")" ctl "$awaited" get health; done; }

# Whether $report shows the alarm NOSPACE in a cluster whose members all serve and reach each other.
has_only_nospace_alarm() {
    [ "$(echo "$report" | grep -E '^(CRITICAL|WARNING link-)' | cut -d : -f 1 | uniq)" = 'CRITICAL alarm-nospace' ] &&
        [ "$(echo "$report" | grep -c '  serving  ')" = "$(members | grep -c .)" ]
}

# Waits until all members serve. It does not wait for the end of NOSPACE, which may need a restart or a new member.
status() {
    deadline=$(($(date +%s) + wait_seconds))
    until report=$(ETCDCTL_ENDPOINTS=$(endpoints $(members)) etchedutl status --wait=5s </dev/null); do
        status_code=$?
        if has_only_nospace_alarm; then
            report="$report
Warning: the NOSPACE alarm is still active. After you have freed space, run: (. $(suggest "$dir/admin/etcdctl.env") && etcdctl alarm disarm)"
            break
        fi
        # Other exit codes mean that the command could not observe the cluster.
        case $status_code in 2 | 3 | 5) [ "$(date +%s)" -ge $deadline ] || continue ;; esac
        printf '%s\n' "$report"
        return $status_code
    done
    printf '%s\n' "$report"
}

read_list() {
    retry "the cluster does not answer at $(endpoints $1)" ctl "$1" member list
    list=$(echo "$output" | grep '^[0-9a-f]*, ')
}

# lookup COLUMN VALUE COLUMN: looks a member up in $list. The columns are 1 id, 3 name, 4 peer URL and 6 learner.
lookup() { echo "$list" | awk -F ', ' -v by="$1" -v value="$2" -v at="$3" '$by == value "" { print $at }'; }

check_list() {
    read_list "$(members)"
    running=$(echo "$list" | awk -F ', ' '{ print $3, $4 }' | sed "s/ $scheme:/ https:/" | sort)
    [ "$running" = "$(cut -d ' ' -f 1,3 "$dir/members.txt" | sort)" ] ||
        fail "the cluster directory must list the names and peer addresses of the running members:
$list"
}

# These three look at the list first, because a call that has failed may have had its effect.

add_learner() {
    read_list "$(others "$1")"
    [ -n "$(lookup 4 "$(peer_url "$1")" 1)" ] || ctl "$(others "$1")" member add "$1" --learner --peer-urls "$(peer_url "$1")"
}

promote() {
    read_list "$(others "$1")"
    [ "$(lookup 4 "$(peer_url "$1")" 6)" != false ] || return 0
    # Only the leader accepts a promotion from a user who has logged in by a certificate.
    leader=$(ctl "$(others "$1")" endpoint status | grep ', true, false,' | cut -d , -f 1)
    [ -n "$leader" ] && ETCDCTL_ENDPOINTS=$leader etcdctl member promote "$(lookup 4 "$(peer_url "$1")" 1)"
}

remove_member() {
    read_list "$(others "$1")"
    id=$(lookup 4 "$(peer_url "$1")" 1)
    id=${id:-$(lookup 3 "$1" 1)}
    [ -z "$id" ] || ctl "$(others "$1")" member remove "$id"
}

update_url() {
    read_list "$(members)"
    [ "$(lookup 3 "$1" 4)" = "$(peer_url "$1")" ] ||
        retry "cannot change the URL of $1" ctl "$(members)" member update "$(lookup 3 "$1" 1)" --peer-urls "$(peer_url "$1")"
}

# The procedures.

is_first_start() { grep -q '^ETCD_INITIAL_CLUSTER_STATE=new$' "$dir"/members/*/etched.env; }

# Call it when the members serve. With the state `new`, a member that loses its data while the others are down would vote
# again under its old id, and acknowledged writes could be lost. The members read the new state at their next start.
finish_init() {
    is_first_start || return 0
    cluster_tool init --finish
    install_each $(members) >/dev/null
    [ -z "$failed_members" ] || fail "these members still have the settings for a first start:$failed_members. Run: sh $self install"
}

# all_pass CHECK: whether the cluster directory knows all machines, and each passes this step. If not, sets $reason.
all_pass() {
    for name in $(members); do
        reason=$({ machine "$name" "$1" </dev/null && check_known_members "$name"; } 2>&1) && continue
        reason="$name: ${reason#Error: }"
        return 1
    done
}

# Members with the state `existing` cannot start after all machines were wiped, so they get the settings of a new cluster.
reset_if_wiped() {
    check_machines start
    if all_pass check_wiped; then
        # A server that waits for its cluster has the old settings, and locks its database.
        for name in $(members); do step "$name" stop; done
        if all_pass check_empty; then
            echo "No machine has data. Starting an empty cluster with a new token."
            cluster_tool new-token
            return
        fi
    fi
    echo "Note: this cluster has run before and may still have data, so its members start only with their data.
  $reason" >&2
}

start_all() {
    if grep -q '^ETCD_INITIAL_CLUSTER_STATE=existing$' "$dir"/members/*/etched.env; then reset_if_wiped; fi
    install_all start
    status
    finish_init
}

# After an expiry, the machines that answer need their certificates to form a quorum again.
install_files() {
    for each in $(members); do
        # ssh exits with 255 if it cannot reach the machine.
        { installer "$each" check && machine "$each" refuse_data_without_tls </dev/null; } ||
            [ $? = 255 ] || fail "the machine of $each ($(host "$each")) is not ready."
    done
    install_each $(members)
    [ -z "$failed_members" ] || fail "the files were installed on all members except:$failed_members."
    status
    finish_init
}

restart() {
    check_machines
    check_list
    for name in $(members); do
        echo "$name: settings"
        installer "$name" settings
    done
    # A member that an earlier run has left stopped comes first.
    for name in $(members); do machine "$name" start </dev/null; done
    for name in $(members); do
        report=$(status) || fail "$report"
        step "$name" restart
    done
    status
}

change_ca() {
    # The last step must have reached all members before the next one begins.
    install_all
    check_list
    report=$(status) || fail "$report"
    cluster_tool change-ca "$1"
    install_all
    status
    finish_init
    echo "Now distribute the new files to all clients, and wait until they use them."
}

add() {
    name=${1%%=*}
    remote "$(first_host "$1")" 'id etched' </dev/null >/dev/null || fail "the machine of $name is not ready."
    read_list "$(members)"
    for other in $(others "$name"); do
        [ -n "$(lookup 3 "$other" 1)$(lookup 4 "$(peer_url "$other")" 1)" ] ||
            fail "$other is in the cluster directory, but not in the cluster. First run: sh $self remove $other"
    done
    await $(others "$name")
    is_new=
    is_member "$name" || { cluster_tool add-member "$1"; is_new=yes; }
    { [ "$(host "$name")" = "$(first_host "$1")" ] && was_added "$name"; } ||
        fail "the cluster directory already has a member $name at $(host "$name"). Remove it first."
    # A recovery and `remove --lost` leave the keys and data of a former member on its machine.
    if [ "$(echo "$list" | grep -c .)" = "$(others "$name" | grep -c .)" ] &&
        has_key "$(host "$name")" "$dir"/removed/*/peer.key; then
        step "$name" retire
    fi
    # Even a learner can raise NOSPACE, so its settings are compared before it becomes one.
    if ! { installer "$name" 'check start' && check_settings "$name" --compare; }; then
        # The other procedures would wait for a member that only the cluster directory has.
        [ -z "$is_new" ] || cluster_tool remove "$name"
        fail "the machine of $name is not ready."
    fi
    retry "cannot add $name" add_learner "$name"
    update_others "$name"
    step "$name" show_space || true
    installer "$name" start
    if ! (retry "cannot promote $name" promote "$name"); then
        step "$name" show_space >&2 || true
        fail "$name did not become a voter. Check its disk space and its log: journalctl -u etched"
    fi
    status
}

remove() {
    if ! is_member "$1"; then
        was_member "$1" || fail "there is no member $1."
        # `etchedutl cluster remove` changes only the cluster directory.
        read_list "$(members)"
        if [ -n "$(lookup 3 "$1" 1)" ]; then
            [ -n "$2" ] || fail "$1 is in the cluster, but not in the cluster directory. Disable its unit, and add --lost."
            retry "cannot remove $1" remove_member "$1"
        fi
        update_others "$1"
        echo "$1 is removed."
        return
    fi
    [ -n "$(others "$1")" ] || fail "$1 is the only member."
    [ -n "$2" ] || installer "$1" check || fail "the machine of $1 is not ready. If it is permanently lost, add --lost."
    read_list "$(others "$1")"
    retry "cannot remove $1" remove_member "$1"
    [ -n "$2" ] || step "$1" retire
    cluster_tool remove "$1"
    update_others "$1"
    echo "$1 is removed."
}

move() {
    name=${1%%=*}
    is_member "$name" || fail "there is no member $name."
    has_key "$(first_host "$1")" "$dir/members/$name/peer.key" ||
        fail "$(first_host "$1") is unreachable, or does not have the peer key of $name."
    stage=$(remote "$(first_host "$1")" 'cat /etc/etched/tls-stage 2>/dev/null || echo 3' </dev/null)
    [ "$stage" -ge 2 ] || fail "finish add-tls first, with $name at its former address."
    await $(others "$name")
    cluster_tool move-member "$1"
    cluster_tool init --finish
    installer "$name"
    # Until require-tls, the settings of add-tls contain the address too.
    if [ "$stage" = 2 ]; then step "$name" tls_restart 2; else step "$name" restart; fi
    update_url "$name"
    update_others "$name"
    status
}

# The flags that make a member of a new cluster, except --initial-cluster.
identity_flags() {
    quote --name "$1" --initial-advertise-peer-urls "$(peer_url "$1")" \
        --initial-cluster-token "$(variable "$1" INITIAL_CLUSTER_TOKEN)"
}

# Prepares the cluster directory for a new cluster. Until the old one has stopped, `finish` undoes this after a failure.
new_token() {
    is_first_start || had_started=true
    old_plan=$(cat "$dir/cluster.json")
    cluster_tool new-token
}

# Replaces the data of all members by the staged ones. No new member runs beside an old one.
activate_staged() {
    for name in $(members); do step "$name" stop; done
    # From here on, staged data keep a member without other data from starting empty.
    staged=
    for name in $(members); do
        installer "$name"
        step "$name" swap
    done
    for name in $(members); do step "$name" start; done
    status
    finish_init
}

revision() { "$@" -w fields 2>/dev/null | sed -n 's/^"Revision" : //p'; }

restore() {
    file=$1 bump=${2:-1000000000}
    etchedutl snapshot status "$file" -w table
    check_machines
    # A member that the cluster directory lacks would go on with the old data.
    if ctl "$(members)" member list >/dev/null 2>&1; then check_list; fi
    if [ -z "$2" ]; then
        # After an earlier restore or recovery, the cluster can be ahead of the snapshot by more than the usual amount.
        current=$(revision ctl "$(members)" get health --consistency s) saved=$(revision etchedutl snapshot status "$file")
        # A run that fails can leave all members stopped, so the cluster directory keeps the revision for the next one.
        [ ! -e "$dir/revisions.txt" ] || current=$({ echo "$current"; cat "$dir/revisions.txt"; } | sort -n | tail -n 1)
        [ "${current:-0}" -le "$saved" ] || bump=$((bump + current - saved))
        echo $((saved + bump)) >>"$dir/revisions.txt"
        echo "The revision will be increased by $bump."
    fi
    new_token
    for name in $(members); do
        echo "$name: restoring into a staging directory"
        staged="$staged $name"
        eval "set -- $(identity_flags "$name")"
        [ "$bump" = 0 ] || set -- "$@" --bump-revision "$bump" --mark-compacted
        machine "$name" restore "$@" --initial-cluster "$(variable "$name" INITIAL_CLUSTER)" <"$file"
    done
    activate_staged
    if ctl "$(members)" auth status 2>/dev/null | grep -q 'Status: false'; then
        echo "Warning: authentication is off, as in the snapshot. Until you enable it, every client has full access." >&2
    elif [ "$(ctl "$(members)" user list 2>/dev/null)" = root ]; then
        echo "Authentication is on, and root is the only user. Other clients need their users and roles."
    fi
}

recover() {
    name=$1
    shift
    is_member "$name" || fail "there is no member $name."
    check_machine "$name"
    check_known_members "$name"
    if ctl "$(members)" get health >/dev/null 2>&1; then fail "the cluster has a quorum, so it needs no recovery."; fi
    # Once this member has stopped, others that have lost their data would form an empty cluster.
    for other in $(others "$name"); do
        if has_key "$(host "$other")" "$dir/members/$other/peer.key"; then
            machine "$other" is_off </dev/null ||
                fail "$other could form a second cluster. On $(host "$other"), run: systemctl disable --now etched"
        else
            echo "Warning: $other was not checked. It must not start again, or there can be two clusters." >&2
        fi
    done
    case " $* " in
        *' --apply '*) ;;
        *) step "$name" compare "$@"; echo "$name stays stopped. To recover it, add --apply."; return ;;
    esac
    new_token
    staged=$name
    eval "set -- \"\$@\" $(identity_flags "$name")"
    step "$name" recover "$@" --initial-cluster "$name=$(peer_url "$name")"
    if [ -n "$(others "$name")" ]; then
        # The old plan would list members whose keys are gone.
        old_plan=
        cluster_tool remove $(others "$name")
    fi
    activate_staged
}

# Brings one member at a time to a stage of TLS, which machine.sh describes.
tls_stage() {
    for name in $(members); do
        stage=$(machine "$name" tls_reached </dev/null)
        [ "$stage" -lt "$1" ] || continue
        await $(others "$name")
        [ "$1" != 2 ] || update_url "$name"
        machine "$name" tls_mark "$stage" </dev/null
        installer "$name"
        step "$name" tls_restart "$1"
        await "$name"
        machine "$name" tls_mark "$1" </dev/null
    done
}

# Sets $min_stage to the lowest stage of TLS that a member has.
check_tls() {
    check_machines
    min_stage=3
    for name in $(members); do
        stage=$(machine "$name" tls_reached </dev/null)
        [ "$stage" -ge $min_stage ] || min_stage=$stage
    done
}

# A server that was installed from the package listens only on 127.0.0.1.
explain_no_answer() {
    for name in $(members); do
        listen_urls=$(machine "$name" setting listen-client-urls LISTEN_CLIENT_URLS </dev/null)
        echo "$name must answer at $(endpoints "$name"). It is configured to listen on ${listen_urls:-http://localhost:2379}." >&2
    done
    fail "if a member does not listen on that address, add it to ETCD_LISTEN_CLIENT_URLS in /etc/etched.env, and restart the member.
Until require-tls, that port accepts clients without a certificate."
}

add_tls() {
    check_tls
    if [ "$min_stage" -lt 2 ]; then
        scheme=http
        (read_list "$(members)") || explain_no_answer
        read_list "$(members)"
        # A single server may have any peer URL, and needs no peer port without TLS.
        if [ "$(echo "$list" | awk -F ', ' '{ print $3 }')" != "$(members | paste -s -)" ]; then
            check_list
            tls_stage 1
        fi
        tls_stage 2
    fi
    scheme=https
    status
    finish_init
}

require_tls() {
    check_tls
    [ "$min_stage" -ge 2 ] || fail "run add-tls first."
    tls_stage 3
    status
}

case ${1:-} in '' | -h | --help) usage ;; esac
trap finish EXIT
trap 'exit 1' HUP INT TERM
[ -s "$dir/members.txt" ] || fail "$dir is not a directory created by etchedutl cluster."
command -v etchedutl >/dev/null || fail "etchedutl is not installed."
case $1 in start | install) ;; *) command -v etcdctl >/dev/null || fail "etcdctl is not installed." ;; esac
case $wait_seconds in *[!0-9]*) fail "ETCHED_WAIT must be a number of seconds." ;; esac
# Most procedures run an install.sh, so a mistake in settings.env must stop them before their first change.
cluster_tool update
case "$# $*" in
    '1 start') start_all ;;
    '1 install') install_files ;;
    '1 restart') restart ;;
    '2 change-ca trust' | '2 change-ca sign' | '2 change-ca finish') change_ca "$2" ;;
    '2 add '?*=?*) add "$2" ;;
    '2 remove '* | '3 remove '*' --lost') remove "$2" "${3:-}" ;;
    '2 move '?*=?*) move "$2" ;;
    [23]' restore '*) restore "$2" "${3:-}" ;;
    "$# recover "*' '*) shift; recover "$@" ;;
    '1 add-tls') add_tls ;;
    '1 require-tls') require_tls ;;
    *) usage ;;
esac
