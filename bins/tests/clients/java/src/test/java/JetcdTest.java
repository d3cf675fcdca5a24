import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.common.exception.CompactedException;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.watch.WatchEvent;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

/** Tests jetcd against the new cluster of three nodes that RAFTKV_ENDPOINTS names. */
@Timeout(60)
class JetcdTest {
  private static final String[] ENDPOINTS =
      Stream.of(System.getenv("RAFTKV_ENDPOINTS").split(",")).map(address -> "http://" + address).toArray(String[]::new);
  private static final Client CLIENT = Client.builder().endpoints(ENDPOINTS).build();
  private final KV kv = CLIENT.getKVClient();

  @AfterAll
  static void disconnect() {
    CLIENT.close();
  }

  private static ByteSequence bytes(String text) {
    return ByteSequence.from(text, UTF_8);
  }

  /** Returns the revision of the write. */
  private long put(String key, String value) throws Exception {
    return kv.put(bytes(key), bytes(value)).get().getHeader().getRevision();
  }

  private static long newLease() throws Exception {
    return CLIENT.getLeaseClient().grant(60).get().getID();
  }

  @Test
  void aRangeIsSortedAndLimited() throws Exception {
    put("range/a", "1");
    put("range/b", "2");
    var last = GetOption.builder().isPrefix(true).withSortOrder(GetOption.SortOrder.DESCEND).withLimit(1).build();
    var page = kv.get(bytes("range/"), last).get();
    assertEquals(bytes("2"), page.getKvs().get(0).getValue());
    assertEquals(2, page.getCount());
    assertTrue(page.isMore());
  }

  @Test
  void aTransactionCreatesAKeyOnce() throws Exception {
    var absent = new Cmp(bytes("txn"), Cmp.Op.EQUAL, CmpTarget.version(0));
    var create = Op.put(bytes("txn"), bytes("1"), PutOption.DEFAULT);
    assertTrue(kv.txn().If(absent).Then(create).commit().get().isSucceeded());
    assertFalse(kv.txn().If(absent).Then(create).commit().get().isSucceeded());
  }

  @Test
  void aWatchReportsPastAndNewChangesInOrder() throws Exception {
    var from = WatchOption.builder().withRevision(put("watch", "1")).withPrevKV(true).build();
    var events = new LinkedBlockingQueue<WatchEvent>();
    var watcher = CLIENT.getWatchClient().watch(bytes("watch"), from, response -> events.addAll(response.getEvents()));
    assertEquals(bytes("1"), events.take().getKeyValue().getValue());
    kv.delete(bytes("watch")).get();
    var deletion = events.take();
    assertEquals(WatchEvent.EventType.DELETE, deletion.getEventType());
    assertEquals(bytes("1"), deletion.getPrevKV().getValue());
    watcher.close();
  }

  @Test
  void aWatchOfCompactedHistoryFails() throws Exception {
    var from = WatchOption.builder().withRevision(put("compacted", "1")).build();
    long compacted = put("compacted", "2");
    kv.compact(compacted).get();
    // Any node may serve the watch, so each must have applied the compaction. A linearizable read waits for that.
    for (var endpoint : ENDPOINTS) {
      try (var node = Client.builder().endpoints(endpoint).build()) {
        node.getKVClient().get(bytes("compacted")).get();
      }
    }
    var error = new CompletableFuture<Throwable>();
    CLIENT.getWatchClient().watch(bytes("compacted"), from, Watch.listener(response -> {}, error::complete));
    assertEquals(compacted, assertInstanceOf(CompactedException.class, error.get()).getCompactedRevision());
  }

  @Test
  void revokingALeaseRemovesItsKeys() throws Exception {
    long lease = newLease();
    kv.put(bytes("leased"), bytes("1"), PutOption.builder().withLeaseId(lease).build()).get();
    assertEquals(60, CLIENT.getLeaseClient().keepAliveOnce(lease).get().getTTL());
    CLIENT.getLeaseClient().revoke(lease).get();
    assertEquals(0, kv.get(bytes("leased")).get().getCount());
  }

  @Test
  void aLockHasOneOwner() throws Exception {
    var locks = CLIENT.getLockClient();
    var first = locks.lock(bytes("lock"), newLease()).get();
    var second = locks.lock(bytes("lock"), newLease());
    assertThrows(TimeoutException.class, () -> second.get(500, TimeUnit.MILLISECONDS));
    locks.unlock(first.getKey()).get();
    assertTrue(second.get().getKey().startsWith(bytes("lock/")));
  }

  @Test
  void theNextCandidateLeadsAfterAResignation() throws Exception {
    var elections = CLIENT.getElectionClient();
    var first = elections.campaign(bytes("election"), newLease(), bytes("first")).get();
    var second = elections.campaign(bytes("election"), newLease(), bytes("second"));
    assertEquals(bytes("first"), elections.leader(bytes("election")).get().getKv().getValue());
    elections.resign(first.getLeader()).get();
    second.get();
    assertEquals(bytes("second"), elections.leader(bytes("election")).get().getKv().getValue());
  }

  @Test
  void theLeaderIsAmongTheMembers() throws Exception {
    var members = CLIENT.getClusterClient().listMember().get().getMembers();
    var urls = members.stream().map(member -> member.getClientURIs().get(0).toString()).sorted().toList();
    assertEquals(List.of(ENDPOINTS), urls);
    long leader = CLIENT.getMaintenanceClient().statusMember(ENDPOINTS[0]).get().getLeader();
    assertTrue(members.stream().anyMatch(member -> member.getId() == leader));
  }
}
