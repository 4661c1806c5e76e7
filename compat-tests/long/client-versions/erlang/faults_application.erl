%% Applications that use eetcd, as RabbitMQ and EMQX do, for the fault suite. ../../faults/applications_test.go describes
%% the input and output. The library reconnects and renews leases by itself, but does not resume a watch.
%%
%% Each application has one endpoint. With several, the library spreads its streams over them at once.
-module(faults_application).

-export([main/0]).

-define(HOLDINGS, [calls, watch, lease, lock, waiter, leader, candidate, observer]).
-define(LEASE_SECONDS, 10).
-define(WAITING_LEASE_SECONDS, 600).
-define(PAUSE_MS, 1000).
-define(FIRST_RESPONSE_MS, 30000).

-record(holding, {name :: string(), kind :: atom(), busy :: reference(), idle :: reference()}).

-spec main() -> no_return().
main() ->
    ok = logger:set_primary_config(level, none),
    {ok, _} = application:ensure_all_started(eetcd),
    io:format("started~n"),
    read_commands().

read_commands() ->
    case io:get_line("") of
        eof ->
            halt();
        Line ->
            case string:split(string:chomp(Line), "\t", all) of
                ["start" | Fields] -> spawn(fun() -> start(Fields) end);
                ["spread"] -> ok
            end,
            read_commands()
    end.

start([Name, Url, "", "", CaFile]) ->
    Client = #holding{name = Name, busy = make_ref(), idle = make_ref()},
    [_, Endpoint] = string:split(Url, "://"),
    {Transport, TlsOptions} =
        case CaFile of
            "" -> {tcp, []};
            %% The library passes an address as a host name, which matches no address in a certificate.
            _ -> {tls, [{cacertfile, CaFile}, {verify, verify_peer}, {server_name_indication, disable}]}
        end,
    Open = fun(Connection) -> eetcd:open(Connection, [Endpoint], Transport, TlsOptions) end,
    Holdings = [Client#holding{kind = Kind} || Kind <- ?HOLDINGS],
    case {Open(Client#holding.busy), Open(Client#holding.idle)} of
        {{ok, _}, {ok, _}} -> [spawn(fun() -> run(Holding) end) || Holding <- Holdings];
        Failure -> [report(Holding, 'end', Failure) || Holding <- Holdings]
    end.

report(#holding{name = Name, kind = Kind}, Outcome, Detail) ->
    io:format("~s\t~s\t~s\t~0p~n", [Name, Kind, Outcome, Detail]).

%% A holding ends at the first result that does not match.
run(Holding) ->
    try
        hold(Holding)
    catch
        _:Reason -> report(Holding, 'end', Reason)
    end.

hold(#holding{kind = calls, name = Name, busy = Busy} = Holding) ->
    case catch eetcd_kv:put(Busy, "calls/" ++ Name, "") of
        {ok, #{header := #{member_id := Member}}} -> report(Holding, ok, Member);
        Failure -> report(Holding, error, Failure)
    end,
    timer:sleep(?PAUSE_MS),
    hold(Holding);
hold(#holding{kind = watch, idle = Idle} = Holding) ->
    Request = eetcd_watch:with_key(eetcd_watch:new(), "election/pulse/leader"),
    {ok, Watch, _} = eetcd_watch:watch(Idle, Request, ?FIRST_RESPONSE_MS),
    watch(Holding, Watch);
hold(#holding{kind = lease, name = Name, busy = Busy} = Holding) ->
    Lease = grant(Busy, ?LEASE_SECONDS),
    {ok, _} = eetcd_kv:put(eetcd_kv:with_lease(eetcd_kv:new(Busy), Lease), "leased/" ++ Name, ""),
    renew(Holding, Lease);
hold(#holding{kind = lock, busy = Busy} = Holding) ->
    renew(Holding, lock(Holding, Busy, ?LEASE_SECONDS));
hold(#holding{kind = waiter, idle = Idle} = Holding) ->
    lock(Holding, Idle, ?WAITING_LEASE_SECONDS),
    report(Holding, ok, won);
hold(#holding{kind = leader, busy = Busy} = Holding) ->
    renew(Holding, campaign(Holding, Busy, ?LEASE_SECONDS));
hold(#holding{kind = candidate, idle = Idle} = Holding) ->
    campaign(Holding, Idle, ?WAITING_LEASE_SECONDS),
    report(Holding, ok, won);
hold(#holding{kind = observer, idle = Idle} = Holding) ->
    {ok, Observer} = eetcd_election:observe(Idle, "election/pulse", ?FIRST_RESPONSE_MS),
    observe(Holding, Observer).

grant(Connection, Seconds) ->
    {ok, #{'ID' := Lease}} = eetcd_lease:grant(Connection, Seconds),
    Lease.

without_deadline(Connection) ->
    eetcd:with_timeout(eetcd:new(Connection), infinity).

lock(#holding{name = Name, kind = Kind}, Connection, Seconds) ->
    Lease = grant(Connection, Seconds),
    {ok, _} = eetcd_lock:lock(without_deadline(Connection), lists:concat(["/locks/", Name, "/", Kind]), Lease),
    Lease.

campaign(#holding{name = Name, kind = Kind}, Connection, Seconds) ->
    Lease = grant(Connection, Seconds),
    Election = lists:concat(["election/", Name, "/", Kind]),
    {ok, _} = eetcd_election:campaign(without_deadline(Connection), Election, Lease, ""),
    Lease.

renew(#holding{busy = Busy} = Holding, Lease) ->
    {ok, Keeper} = eetcd_lease:keep_alive(Busy, Lease),
    monitor(process, Keeper),
    report_lease(Holding, Lease).

%% The library does not report its renewals, so this asks whether the lease is still alive.
report_lease(#holding{busy = Busy} = Holding, Lease) ->
    receive
        {'DOWN', _, process, _, Reason} -> exit(Reason)
    after ?PAUSE_MS ->
        case catch eetcd_lease:time_to_live(Busy, Lease, false) of
            {ok, #{'TTL' := Seconds}} -> report(Holding, ok, Seconds);
            Failure -> report(Holding, error, Failure)
        end,
        report_lease(Holding, Lease)
    end.

watch(Holding, Watch) ->
    case eetcd_watch:watch_stream(Watch, receive Message -> Message end) of
        %% The library decodes one message for each frame, so a second one would stay unread.
        {ok, #{unprocessed := <<>>} = Next, #{canceled := false, events := Events}} ->
            [report(Holding, ok, Version) || #{kv := #{version := Version}} <- Events],
            watch(Holding, Next);
        {more, Next} ->
            watch(Holding, Next);
        unknown ->
            watch(Holding, Watch);
        Failure ->
            exit(Failure)
    end.

observe(Holding, Observer) ->
    case eetcd_election:observe_stream(Observer, receive Message -> Message end) of
        {ok, #{leader := #{value := Value}} = Next} ->
            report(Holding, ok, binary_to_integer(Value)),
            observe(Holding, Next);
        unknown ->
            observe(Holding, Observer);
        Failure ->
            exit(Failure)
    end.
