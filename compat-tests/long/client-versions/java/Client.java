// Does on each cluster what ../go/main.go does, with jetcd, which speaks gRPC by grpc-java.
//
//     java Client.java PREFIX CA CERTIFICATE KEY CLUSTER=URL,URL...

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.options.DeleteOption;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.watch.WatchResponse;
import io.grpc.netty.GrpcSslContexts;
import io.grpc.stub.StreamObserver;
import io.netty.handler.ssl.SslContext;
import java.io.File;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

final class Client {
    private static final long LEASE_SECONDS = 5;
    private static final long DEADLINE_SECONDS = 30;

    private final io.etcd.jetcd.Client client;
    private final String prefix;

    private Client(io.etcd.jetcd.Client client, String prefix) {
        this.client = client;
        this.prefix = prefix;
    }

    private interface Case {
        void run() throws Exception;
    }

    public static void main(String[] arguments) throws Exception {
        SslContext secure = GrpcSslContexts.forClient()
                .trustManager(new File(arguments[1]))
                .keyManager(new File(arguments[2]), new File(arguments[3]))
                .build();
        List<Thread> threads = new ArrayList<>();
        for (String argument : Arrays.asList(arguments).subList(4, arguments.length)) {
            String[] parts = argument.split("=");
            threads.add(new Thread(() -> use(parts[0], parts[1].split(","), secure, arguments[0])));
        }
        threads.forEach(Thread::start);
        for (Thread thread : threads) {
            thread.join();
        }
        System.exit(0); // the client leaves threads behind
    }

    /** Runs all cases on one cluster, with one client. */
    private static void use(String cluster, String[] urls, SslContext secure, String prefix) {
        var builder = io.etcd.jetcd.Client.builder().endpoints(urls);
        if (urls[0].startsWith("https:")) {
            builder.sslContext(secure);
        }
        try (var connected = builder.build()) {
            Client user = new Client(connected, prefix);
            report(cluster, "put", user::put);
            report(cluster, "get", user::get);
            report(cluster, "watch", user::watch);
            report(cluster, "lease", user::lease);
            report(cluster, "lock", user::lock);
        }
    }

    private static void report(String cluster, String name, Case work) {
        String result = "ok";
        try {
            work.run();
        } catch (Exception failure) {
            result = failure.toString().replaceAll("\\s+", " ");
        }
        System.out.println(cluster + "\t" + name + "\t" + result);
    }

    private static void expect(String what, Object found, Object expected) {
        if (!Objects.equals(found, expected)) {
            throw new IllegalStateException(what + ": " + found + ", not " + expected);
        }
    }

    private static ByteSequence bytes(String text) {
        return ByteSequence.from(text, StandardCharsets.UTF_8);
    }

    private static <T> T answer(CompletableFuture<T> call) throws Exception {
        return call.get(DEADLINE_SECONDS, TimeUnit.SECONDS);
    }

    private void put() throws Exception {
        var kv = client.getKVClient();
        answer(kv.put(bytes(prefix + "/key"), bytes("old")));
        var option = PutOption.builder().withPrevKV().build();
        var said = answer(kv.put(bytes(prefix + "/key"), bytes("value"), option));
        expect("the value before", said.getPrevKv().getValue(), bytes("old"));
    }

    private void get() throws Exception {
        var found = answer(client.getKVClient().get(bytes(prefix + "/key"))).getKvs();
        expect("the value", found.get(0).getValue(), bytes("value"));
    }

    private void watch() throws Exception {
        BlockingQueue<Object> heard = new LinkedBlockingQueue<>();
        var option = WatchOption.builder().isPrefix(true).withCreateNotify(true).build();
        ByteSequence key = bytes(prefix + "/watched/a");
        try (var watcher = client.getWatchClient().watch(bytes(prefix + "/watched"), option, heard::add, heard::add)) {
            heard.poll(DEADLINE_SECONDS, TimeUnit.SECONDS);
            answer(client.getKVClient().put(key, bytes("1")));
            answer(client.getKVClient().delete(key, DeleteOption.DEFAULT));
            List<String> events = new ArrayList<>();
            while (events.size() < 2) {
                Object next = heard.poll(DEADLINE_SECONDS, TimeUnit.SECONDS);
                if (!(next instanceof WatchResponse)) {
                    throw new IllegalStateException("after " + events + " the watch said " + next);
                }
                ((WatchResponse) next).getEvents().forEach(event -> events.add(event.getEventType().toString()));
            }
            expect("the events", events, List.of("PUT", "DELETE"));
        }
    }

    /** Holds a key for longer than the lease would last without renewals, then revokes it. */
    private void lease() throws Exception {
        var leases = client.getLeaseClient();
        long id = answer(leases.grant(LEASE_SECONDS)).getID();
        String key = prefix + "/leased";
        answer(client.getKVClient().put(bytes(key), bytes(""), PutOption.builder().withLeaseId(id).build()));
        BlockingQueue<Object> renewals = new LinkedBlockingQueue<>();
        try (var keeper = leases.keepAlive(id, into(renewals))) {
            for (long began = System.nanoTime(); System.nanoTime() - began <= LEASE_SECONDS * 1_000_000_000L; ) {
                expect("a renewal", renewals.poll(DEADLINE_SECONDS, TimeUnit.SECONDS), LEASE_SECONDS);
            }
            expect("keys that are kept", count(key), 1L);
        }
        answer(leases.revoke(id));
        expect("keys whose lease was revoked", count(key), 0L);
    }

    /** Puts each answer's time to live into the queue, or what went wrong. */
    private static StreamObserver<io.etcd.jetcd.lease.LeaseKeepAliveResponse> into(BlockingQueue<Object> queue) {
        return new StreamObserver<>() {
            @Override
            public void onNext(io.etcd.jetcd.lease.LeaseKeepAliveResponse renewal) {
                queue.add(renewal.getTTL());
            }

            @Override
            public void onError(Throwable failure) {
                queue.add(failure);
            }

            @Override
            public void onCompleted() {
                queue.add("the end of all renewals");
            }
        };
    }

    /** Two ask for one lock; the second gets it when the first gives it back. */
    private void lock() throws Exception {
        var locks = client.getLockClient();
        ByteSequence name = bytes(prefix + "/lock");
        long[] leases = {
            answer(client.getLeaseClient().grant(60)).getID(), answer(client.getLeaseClient().grant(60)).getID()
        };
        var first = answer(locks.lock(name, leases[0]));
        var second = locks.lock(name, leases[1]);
        while (count(prefix + "/lock") < 2) {
            expect("the second has a lock that is held", second.isDone(), false);
        }
        expect("the second has a lock that is held", second.isDone(), false);
        answer(locks.unlock(first.getKey()));
        answer(locks.unlock(answer(second).getKey()));
    }

    private long count(String start) throws Exception {
        var option = GetOption.builder().isPrefix(true).withCountOnly(true).build();
        return answer(client.getKVClient().get(bytes(start), option)).getCount();
    }
}
