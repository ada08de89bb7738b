// Measures 64 durable groups of dragonboat for a comparison with kontiki: three hosts in one
// process, with TCP connections on loopback. Each client uses the leader of its group.
package main

import (
	"context"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/client"
	"github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/logger"
	sm "github.com/lni/dragonboat/v4/statemachine"

	"load"
)

const groups = 64

func main() {
	flag.Parse()
	for _, name := range []string{"config", "dragonboat", "logdb", "pebblekv", "raft", "rsm", "transport"} {
		logger.GetLogger(name).SetLevel(logger.ERROR)
	}
	directory, err := os.MkdirTemp("", "bench-dragonboat")
	load.Check(err)
	defer os.RemoveAll(directory)
	hosts := startHosts(directory)
	var leaders [groups]*dragonboat.NodeHost
	var sessions [groups]*client.Session
	for at := range groups {
		leaders[at] = hosts[waitForLeader(hosts[1], uint64(at+1))]
		sessions[at] = leaders[at].GetNoOPSession(uint64(at + 1))
	}
	// Proposals require a deadline. One for all of them costs least.
	limit, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	load.Measure(func(client int, command []byte) error {
		_, err := leaders[client%groups].SyncPropose(limit, sessions[client%groups], command)
		return err
	})
	for _, host := range hosts {
		host.Close()
	}
}

// startHosts returns the hosts by the ids of their replicas.
func startHosts(directory string) map[uint64]*dragonboat.NodeHost {
	members := map[uint64]string{}
	for at, address := range load.FreeAddresses(3) {
		members[uint64(at+1)] = address
	}
	// On few cores, it is fastest if all groups share one worker and one log of the default kind.
	expert := config.GetDefaultExpertConfig()
	expert.LogDB.Shards = 1
	expert.Engine.ExecShards, expert.Engine.CommitShards, expert.Engine.ApplyShards = 1, 1, 1
	hosts := map[uint64]*dragonboat.NodeHost{}
	for id, address := range members {
		host, err := dragonboat.NewNodeHost(config.NodeHostConfig{
			NodeHostDir:    filepath.Join(directory, fmt.Sprint(id)),
			RTTMillisecond: 50,
			RaftAddress:    address,
			Expert:         expert,
		})
		load.Check(err)
		hosts[id] = host
	}
	create := func(uint64, uint64) sm.IStateMachine { return stateless{} }
	for group := range uint64(groups) {
		for id, host := range hosts {
			replica := config.Config{
				ReplicaID: id, ShardID: group + 1, ElectionRTT: 20, HeartbeatRTT: 2, CheckQuorum: true,
			}
			load.Check(host.StartReplica(members, false, create, replica))
		}
	}
	return hosts
}

func waitForLeader(host *dragonboat.NodeHost, group uint64) uint64 {
	for {
		if leader, _, isKnown, err := host.GetLeaderID(group); err == nil && isKnown {
			return leader
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// stateless is a state machine without state.
type stateless struct{}

func (stateless) Update(sm.Entry) (sm.Result, error) { return sm.Result{}, nil }
func (stateless) Lookup(any) (any, error)            { return nil, nil }
func (stateless) Close() error                       { return nil }
func (stateless) SaveSnapshot(io.Writer, sm.ISnapshotFileCollection, <-chan struct{}) error {
	return nil
}
func (stateless) RecoverFromSnapshot(io.Reader, []sm.SnapshotFile, <-chan struct{}) error {
	return nil
}
