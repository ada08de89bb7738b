package main

// The workload of src/large_state: a map in JSON, whose random keys are overwritten until each
// server has taken its snapshots. The output is that of src/large_state/run.rs.

import (
	"encoding/binary"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/hashicorp/raft"

	"load"
)

var (
	keys      = flag.Int("keys", 0, "the number of keys, or 0 for a state machine without state")
	rate      = flag.Int("rate", 0, "the commands per second of an open loop, or 0 for a closed one")
	snapshots = flag.Int64("snapshots", 2, "the number of snapshots that each server must take")
)

func measureLargeState(directory string) {
	var states []*mapState
	leader, _ := startCluster(directory, func() raft.FSM {
		states = append(states, &mapState{values: map[string]string{}})
		return states[len(states)-1]
	})
	fill(leader)
	for _, state := range states {
		state.snapshots.Store(0)
	}
	hasEnded := func() bool {
		return !slices.ContainsFunc(states, func(s *mapState) bool {
			return s.snapshots.Load() < *snapshots
		})
	}
	propose := func() { load.Check(leader.Apply(command(rand.IntN(*keys)), 0).Error()) }
	term, before, began := leader.CurrentTerm(), usage(), time.Now()
	var latencies []uint32
	if *rate > 0 {
		latencies = openLoop(propose, hasEnded)
	} else {
		latencies = closedLoop(propose, hasEnded)
	}
	after, taken := usage(), int64(0)
	fmt.Println("seconds", time.Since(began).Seconds())
	cpu := after.Utime.Nano() + after.Stime.Nano() - before.Utime.Nano() - before.Stime.Nano()
	fmt.Println("cpu_seconds", time.Duration(cpu).Seconds())
	for _, state := range states {
		taken += state.snapshots.Load()
	}
	fmt.Println("snapshots", taken)
	fmt.Println("elections", leader.CurrentTerm()-term)
	fmt.Println("peak_kib", after.Maxrss)
	bytes, err := binary.Append(nil, binary.LittleEndian, latencies)
	load.Check(err)
	load.Check(os.WriteFile(filepath.Join(directory, "latencies"), bytes, 0o644))
}

func fill(leader *raft.Raft) {
	for first := 0; first < *keys; first += 1000 {
		var pending []raft.ApplyFuture
		for key := first; key < min(*keys, first+1000); key++ {
			pending = append(pending, leader.Apply(command(key), 0))
		}
		for _, result := range pending {
			load.Check(result.Error())
		}
	}
}

// openLoop returns the latency of each command in microseconds, from its planned start.
func openLoop(propose func(), hasEnded func() bool) []uint32 {
	var group sync.WaitGroup
	var seconds [][]uint32
	for second := time.Now(); !hasEnded(); second = second.Add(time.Second) {
		latencies := make([]uint32, *rate)
		seconds = append(seconds, latencies)
		for number := range *rate {
			planned := second.Add(time.Duration(number) * time.Second / time.Duration(*rate))
			time.Sleep(time.Until(planned))
			group.Add(1)
			go func() {
				defer group.Done()
				propose()
				latencies[number] = uint32(time.Since(planned).Microseconds())
			}()
		}
	}
	group.Wait()
	return slices.Concat(seconds...)
}

// closedLoop returns the latency of each command in microseconds.
func closedLoop(propose func(), hasEnded func() bool) []uint32 {
	var group sync.WaitGroup
	latencies := make([][]uint32, *load.Clients)
	for client := range latencies {
		group.Add(1)
		go func() {
			defer group.Done()
			for !hasEnded() {
				began := time.Now()
				propose()
				latency := uint32(time.Since(began).Microseconds())
				latencies[client] = append(latencies[client], latency)
			}
		}()
	}
	group.Wait()
	return slices.Concat(latencies...)
}

func command(key int) []byte {
	bytes, err := json.Marshal([2]string{fmt.Sprintf("key-%012d", key), strings.Repeat("v", 100)})
	load.Check(err)
	return bytes
}

func usage() (usage syscall.Rusage) {
	load.Check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return usage
}

// mapState needs no lock, because it has no readers.
type mapState struct {
	values    map[string]string
	snapshots atomic.Int64
}

func (s *mapState) Apply(entry *raft.Log) any {
	var command [2]string
	load.Check(json.Unmarshal(entry.Data, &command))
	_, existed := s.values[command[0]]
	s.values[command[0]] = command[1]
	return existed
}

func (s *mapState) Snapshot() (raft.FSMSnapshot, error) {
	return &mapSnapshot{values: maps.Clone(s.values), taken: &s.snapshots}, nil
}

func (s *mapState) Restore(source io.ReadCloser) error {
	s.values = map[string]string{}
	return json.NewDecoder(source).Decode(&s.values)
}

type mapSnapshot struct {
	values map[string]string
	taken  *atomic.Int64
}

func (s *mapSnapshot) Persist(sink raft.SnapshotSink) error {
	load.Check(json.NewEncoder(sink).Encode(s.values))
	return sink.Close()
}

// Release is called after the snapshot is durable and the log is compacted.
func (s *mapSnapshot) Release() { s.taken.Add(1) }
