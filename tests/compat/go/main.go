// This program uses etcd's own client for a mutex, an election, software transactional memory (STM) and watches.
// test_go_client.py kills nodes in the meantime. If an invariant is violated, the program exits with an error.
//
//	usage: go-client LISTEN_ADDRESS ENDPOINT...
//
//	GET /progress   returns the number of completed operations of each workload
//	GET /finish     stops the workloads, checks the history, and returns the number of events
package main

import (
	"context"
	"encoding/json"
	"log"
	"net/http"
	"os"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
)

const (
	workersPerWorkload = 3
	operationTimeout   = 20 * time.Second
	retryTimeout       = 5 * time.Minute
	pause              = 50 * time.Millisecond
)

// results holds what the servers have told the workloads.
type results struct {
	sync.Mutex
	// For each workload, the revisions of its acknowledged writes. For "observer", those of the reported leader keys.
	revisions map[string][]int64
}

func (r *results) add(workload string, revision int64) {
	r.Lock()
	defer r.Unlock()
	r.revisions[workload] = append(r.revisions[workload], revision)
}

func (r *results) counts() map[string]int {
	r.Lock()
	defer r.Unlock()
	counts := map[string]int{}
	for workload, revisions := range r.revisions {
		counts[workload] = len(revisions)
	}
	return counts
}

func require(holds bool, format string, arguments ...any) {
	if !holds {
		log.Fatalf("FAILED: "+format, arguments...)
	}
}

func connect(endpoints ...string) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints})
	require(err == nil, "can't create a client: %v", err)
	return client
}

// attempt runs an operation with a timeout, and reports whether it has succeeded.
func attempt(what string, operation func(context.Context) error) bool {
	ctx, cancel := context.WithTimeout(context.Background(), operationTimeout)
	defer cancel()
	err := operation(ctx)
	if err != nil {
		log.Printf("%s: %v", what, err)
	}
	time.Sleep(pause)
	return err == nil
}

func retry(what string, operation func(context.Context) error) {
	for began := time.Now(); !attempt(what, operation); {
		require(time.Since(began) < retryTimeout, "%s has failed for %v", what, retryTimeout)
	}
}

func serve(path string, handler func() any) {
	http.HandleFunc(path, func(response http.ResponseWriter, _ *http.Request) {
		response.Header().Set("Content-Type", "application/json")
		err := json.NewEncoder(response).Encode(handler())
		require(err == nil, "can't answer %s: %v", path, err)
	})
}

func main() {
	require(len(os.Args) > 2, "usage: go-client LISTEN_ADDRESS ENDPOINT...")
	endpoints := os.Args[2:]
	client := connect(endpoints...)
	// The first watcher can move to another node. Each of the others must resume on its own node.
	histories := []<-chan history{watchAll(client)}
	for _, endpoint := range endpoints {
		histories = append(histories, watchAll(connect(endpoint)))
	}

	running, stop := context.WithCancel(context.Background())
	told := &results{revisions: map[string][]int64{}}
	var workers sync.WaitGroup
	for _, run := range []workload{runMutex, runElection, runObserver, runTransfers} {
		for worker := 0; worker < workersPerWorkload; worker++ {
			workers.Add(1)
			go func(run workload) {
				defer workers.Done()
				run(running, connect(endpoints...), told)
			}(run)
		}
	}

	serve("/progress", func() any { return told.counts() })
	serve("/finish", func() any {
		stop()
		workers.Wait()
		return checkHistories(client, histories, told)
	})
	log.Fatal(http.ListenAndServe(os.Args[1], nil))
}
