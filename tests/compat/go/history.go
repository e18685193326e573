package main

import (
	"context"
	"fmt"
	"reflect"
	"strings"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/mvcc/mvccpb"
)

// A history ends with the first write of this key.
const endKey = "end"

type history []*clientv3.Event

// watchAll starts one watch of all keys, which the client resumes after each failure.
func watchAll(client *clientv3.Client) <-chan history {
	responses := client.Watch(context.Background(), "", clientv3.WithPrefix(), clientv3.WithPrevKV())
	finished := make(chan history, 1)
	go func() {
		var events history
		for response := range responses {
			require(response.Err() == nil, "a watch has failed: %v", response.Err())
			if len(events) > 0 && len(response.Events) > 0 {
				last, next := events[len(events)-1].Kv, response.Events[0].Kv
				require(next.ModRevision > last.ModRevision, "a response starts with %v, after %v", next, last)
			}
			for _, event := range response.Events {
				events = append(events, event)
				if string(event.Kv.Key) == endKey {
					finished <- events
					return
				}
			}
		}
		require(false, "a watch has ended after %d events", len(events))
	}()
	return finished
}

// replay rebuilds the store from its events.
type replay struct {
	keys map[string]*mvccpb.KeyValue
	// The results that the events justify, and that a workload may therefore have received.
	justified map[result]bool
}

type result struct {
	workload string
	revision int64
}

func (r *replay) value(key string) string {
	if kv := r.keys[key]; kv != nil {
		return string(kv.Value)
	}
	return ""
}

// holder returns the oldest contender for a lock, or nil.
func (r *replay) holder(lock string) (oldest *mvccpb.KeyValue) {
	for key, kv := range r.keys {
		if strings.HasPrefix(key, lock+"/") && (oldest == nil || kv.CreateRevision < oldest.CreateRevision) {
			oldest = kv
		}
	}
	return oldest
}

func (r *replay) apply(event *clientv3.Event) {
	kv, key := event.Kv, string(event.Kv.Key)
	require(reflect.DeepEqual(event.PrevKv, r.keys[key]), "%v replaces %v, but the last event had %v", kv, event.PrevKv, r.keys[key])
	switch kind, lock, _ := strings.Cut(key, "/"); kind {
	case "counter":
		holder := r.holder(lock)
		require(holder != nil, "%v was written without a lock", kv)
		expected := fmt.Sprintf("%d %s", number(r.value(key))+1, holder.Key)
		require(string(kv.Value) == expected, "%v should have the value %q", kv, expected)
		r.justified[result{lock, kv.ModRevision}] = true
	case "account":
		r.justified[result{"stm", kv.ModRevision}] = true
	}
	if event.Type == mvccpb.DELETE {
		delete(r.keys, key)
	} else {
		r.keys[key] = kv
	}
	if leader := r.holder("election"); leader != nil {
		r.justified[result{"observer", leader.ModRevision}] = true
	}
}

// checkEvents checks the state after each revision, and returns the last one.
func checkEvents(events history, told *results) map[string]*mvccpb.KeyValue {
	state := replay{map[string]*mvccpb.KeyValue{}, map[result]bool{}}
	var revision int64
	for _, event := range events {
		require(event.Kv.ModRevision >= revision, "%v follows revision %d", event.Kv, revision)
		if event.Kv.ModRevision > revision {
			checkTotal(fmt.Sprint("a watcher at revision ", revision), state.value)
		}
		revision = event.Kv.ModRevision
		state.apply(event)
	}
	for workload, revisions := range told.revisions {
		for _, revision := range revisions {
			require(state.justified[result{workload, revision}], "%s has received revision %d, which no event justifies", workload, revision)
		}
	}
	require(state.holder("mutex") == nil && state.holder("election") == nil, "a lock has outlived its session")
	return state.keys
}

// checkHistories ends the watches, and compares them with each other, the results, and the store. It returns the number
// of events.
func checkHistories(client *clientv3.Client, histories []<-chan history, told *results) int {
	retry("ending the history", func(ctx context.Context) error {
		_, err := client.Put(ctx, endKey, "")
		return err
	})
	events := <-histories[0]
	for node, other := range histories[1:] {
		require(reflect.DeepEqual(events, <-other), "the watcher of node %d has received other events", node)
	}
	replayed := checkEvents(events, told)
	var found *clientv3.GetResponse
	retry("reading all keys", func(ctx context.Context) (err error) {
		found, err = client.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(replayed[endKey].ModRevision))
		return err
	})
	stored := map[string]*mvccpb.KeyValue{}
	for _, kv := range found.Kvs {
		stored[string(kv.Key)] = kv
	}
	require(reflect.DeepEqual(stored, replayed), "the store has %v, but its events result in %v", stored, replayed)
	return len(events)
}
