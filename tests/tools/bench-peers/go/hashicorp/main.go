// Measures a durable cluster of hashicorp/raft for a comparison with kontiki: three servers in one
// process, with logs of raft-wal and TCP connections on loopback.
package main

import (
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"

	"load"
)

func main() {
	flag.Parse()
	if *applyTime > 0 {
		measureOverload(flag.Arg(0))
		return
	}
	if *keys > 0 {
		measureLargeState(flag.Arg(0))
		return
	}
	directory, err := os.MkdirTemp("", "bench-hashicorp")
	load.Check(err)
	defer os.RemoveAll(directory)
	leader, shutDown := startCluster(directory, func() raft.FSM { return stateless{} })
	defer shutDown()
	load.Measure(func(_ int, command []byte) error { return leader.Apply(command, 0).Error() })
}

// startCluster returns the leader, and a function that stops all servers.
func startCluster(directory string, newState func() raft.FSM) (*raft.Raft, func()) {
	servers := startServers(directory, newState)
	shutDown := func() {
		for _, server := range servers {
			load.Check(server.Shutdown().Error())
		}
	}
	return waitForLeader(servers), shutDown
}

func startServers(directory string, newState func() raft.FSM) []*raft.Raft {
	var members raft.Configuration
	var servers []*raft.Raft
	var transports []*raft.NetworkTransport
	for n := range 3 {
		transport, err := raft.NewTCPTransport("127.0.0.1:0", nil, 3, 10*time.Second, io.Discard)
		load.Check(err)
		transports = append(transports, transport)
		members.Servers = append(members.Servers, raft.Server{
			ID:      raft.ServerID(fmt.Sprint(n)),
			Address: transport.LocalAddr(),
		})
	}
	for n, transport := range transports {
		home := filepath.Join(directory, fmt.Sprint(n))
		load.Check(os.MkdirAll(home, 0o755))
		store, err := wal.Open(home)
		load.Check(err)
		cache, err := raft.NewLogCache(4096, store)
		load.Check(err)
		snapshots, err := raft.NewFileSnapshotStore(home, 1, io.Discard)
		load.Check(err)
		config := raft.DefaultConfig()
		config.LocalID = members.Servers[n].ID
		config.Logger = hclog.NewNullLogger()
		// Both settings make the servers faster than the defaults. According to its documentation,
		// the default for MaxRPCsInFlight of the transport is the fastest value.
		config.MaxAppendEntries = 1024
		config.BatchApplyCh = true
		load.Check(raft.BootstrapCluster(config, cache, store, snapshots, transport, members))
		server, err := raft.NewRaft(config, newState(), cache, store, snapshots, transport)
		load.Check(err)
		servers = append(servers, server)
	}
	return servers
}

func waitForLeader(servers []*raft.Raft) *raft.Raft {
	for {
		for _, server := range servers {
			if server.State() == raft.Leader {
				return server
			}
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// stateless is a state machine without state.
type stateless struct{}

func (stateless) Apply(*raft.Log) any                  { return nil }
func (stateless) ApplyBatch(logs []*raft.Log) []any    { return make([]any, len(logs)) }
func (stateless) Snapshot() (raft.FSMSnapshot, error)  { return stateless{}, nil }
func (stateless) Restore(source io.ReadCloser) error   { return source.Close() }
func (stateless) Persist(sink raft.SnapshotSink) error { return sink.Close() }
func (stateless) Release()                             {}
