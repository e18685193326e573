package main

import (
	"context"
	"fmt"
	"math/rand"
	"strconv"
	"strings"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/etcdserver/api/v3rpc/rpctypes"
)

const (
	accounts          = 6
	sessionTTLSeconds = 30
)

// A workload runs until its context is cancelled.
type workload func(context.Context, *clientv3.Client, *results)

// number parses the first word of a value. A missing key counts as 0.
func number(value string) int64 {
	word, _, _ := strings.Cut(value, " ")
	parsed, err := strconv.ParseInt(word, 10, 64)
	require(err == nil || value == "", "%q doesn't start with a number", value)
	return parsed
}

// inSessions repeats a round. After an error, it replaces the session, because a delayed request could still change
// the session's key.
func inSessions(running context.Context, client *clientv3.Client, round func(context.Context, *concurrency.Session) error) {
	for running.Err() == nil {
		var session *concurrency.Session
		retry("opening a session", func(context.Context) (err error) {
			session, err = concurrency.NewSession(client, concurrency.WithTTL(sessionTTLSeconds))
			return err
		})
		for running.Err() == nil && attempt("a round", func(ctx context.Context) error { return round(ctx, session) }) {
		}
		retry("renewing a session", func(ctx context.Context) error {
			_, err := client.KeepAliveOnce(ctx, session.Lease())
			require(err != rpctypes.ErrLeaseNotFound, "lease %x has expired while it was kept alive", session.Lease())
			return err
		})
		retry("closing a session", func(context.Context) error {
			if err := session.Close(); err != rpctypes.ErrLeaseNotFound {
				return err
			}
			return nil
		})
	}
}

// increment writes "COUNT HOLDER" to the counter of a lock. Nothing but the lock prevents a lost update.
func increment(ctx context.Context, client *clientv3.Client, holder string, isHolder clientv3.Cmp, told *results) error {
	lock, _, _ := strings.Cut(holder, "/")
	found, err := client.Get(ctx, "counter/"+lock)
	if err != nil {
		return err
	}
	count := int64(1)
	if len(found.Kvs) > 0 {
		count += number(string(found.Kvs[0].Value))
	}
	put := clientv3.OpPut("counter/"+lock, fmt.Sprintf("%d %s", count, holder))
	written, err := client.Txn(ctx).If(isHolder).Then(put).Commit()
	if err != nil {
		return err
	}
	require(written.Succeeded, "%s has lost its lock", holder)
	told.add(lock, written.Header.Revision)
	return nil
}

func runMutex(running context.Context, client *clientv3.Client, told *results) {
	inSessions(running, client, func(ctx context.Context, session *concurrency.Session) error {
		mutex := concurrency.NewMutex(session, "mutex")
		if err := mutex.Lock(ctx); err != nil {
			return err
		}
		if err := increment(ctx, client, mutex.Key(), mutex.IsOwner(), told); err != nil {
			return err
		}
		return mutex.Unlock(ctx)
	})
}

func runElection(running context.Context, client *clientv3.Client, told *results) {
	inSessions(running, client, func(ctx context.Context, session *concurrency.Session) error {
		election := concurrency.NewElection(session, "election")
		if err := election.Campaign(ctx, "candidate"); err != nil {
			return err
		}
		if err := election.Proclaim(ctx, "leader"); err != nil {
			require(err != concurrency.ErrElectionNotLeader, "the winner of an election can't proclaim")
			return err
		}
		isLeader := clientv3.Compare(clientv3.CreateRevision(election.Key()), "=", election.Rev())
		if err := increment(ctx, client, election.Key(), isLeader, told); err != nil {
			return err
		}
		return election.Resign(ctx)
	})
}

func runObserver(running context.Context, client *clientv3.Client, told *results) {
	var newest int64
	inSessions(running, client, func(_ context.Context, session *concurrency.Session) error {
		for response := range concurrency.NewElection(session, "election").Observe(running) {
			leader := response.Kvs[0]
			require(leader.CreateRevision >= newest, "the leader %v follows one from revision %d", leader, newest)
			newest = leader.CreateRevision
			told.add("observer", leader.ModRevision)
		}
		return nil
	})
}

func account(index int) string {
	return fmt.Sprint("account/", index)
}

// checkTotal checks that the accounts add up to 0, as they do at the start.
func checkTotal(reader string, get func(key string) string) {
	var total int64
	for index := 0; index < accounts; index++ {
		total += number(get(account(index)))
	}
	require(total == 0, "%s sees a total of %d", reader, total)
}

func transfer(stm concurrency.STM) error {
	order, amount := rand.Perm(accounts), 1+rand.Int63n(100)
	for key, change := range map[string]int64{account(order[0]): -amount, account(order[1]): amount} {
		stm.Put(key, fmt.Sprint(number(stm.Get(key))+change))
	}
	return nil
}

// audit checks that even an attempt that won't commit reads a consistent snapshot.
func audit(stm concurrency.STM) error {
	checkTotal("a transaction", func(key string) string { return stm.Get(key) })
	return nil
}

func runTransfers(running context.Context, client *clientv3.Client, told *results) {
	levels := []concurrency.Isolation{concurrency.SerializableSnapshot, concurrency.Serializable, concurrency.RepeatableReads}
	for round := 0; running.Err() == nil; round++ {
		attempt("a transfer", func(ctx context.Context) error {
			abort := concurrency.WithAbortContext(ctx)
			written, err := concurrency.NewSTM(client, transfer, abort, concurrency.WithIsolation(levels[round%len(levels)]))
			if err != nil {
				return err
			}
			told.add("stm", written.Header.Revision)
			_, err = concurrency.NewSTM(client, audit, abort)
			return err
		})
	}
}
