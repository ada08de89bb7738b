package main

// The workload of src/overload: a spike of commands for a slow state machine, and then a normal
// load. The process prints the lines that src/overload/tally.rs reads, until it is killed.

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"math"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"load"
)

var (
	applyTime     = flag.Duration("apply", 0, "the duration of Apply; selects this workload")
	capacityLoops = flag.Int("capacity-loops", 0, "the number of measurements of the capacity")
	capacityTime  = flag.Duration("capacity-time", 0, "the duration of each measurement")
	spike         = flag.Duration("spike", 0, "the duration of the spike, in whole seconds")
	spikeLoad     = flag.Float64("spike-load", 0, "the load of the spike, divided by the capacity")
	normalLoad    = flag.Float64("normal-load", 0, "the later load, divided by the capacity")
	deadline      = flag.Duration("deadline", 0, "the time for which a client waits")
)

func measureOverload(directory string) {
	servers := startServers(directory, func() raft.FSM { return &sleeper{} })
	leader := waitForLeader(servers)

	capacity := 0.0
	for range *capacityLoops {
		capacity = max(capacity, measureCapacity(leader))
	}
	fmt.Println("capacity", capacity)

	term := leader.CurrentTerm()
	cpu := cpuTime()
	began := time.Now()
	seconds := make(chan []call, maxUnreportedSeconds)
	go report(seconds, began)

	factor := *spikeLoad
	for elapsed := time.Duration(0); ; elapsed += time.Second {
		if elapsed == *spike {
			fmt.Println("cpu_seconds", (cpuTime() - cpu).Seconds())
			factor = *normalLoad
		}

		// Followers do not forward commands, so the clients must find a new leader.
		leader = waitForLeader(servers)
		fmt.Println("elections", leader.CurrentTerm()-term)
		seconds <- offer(leader, began.Add(elapsed), int(math.Round(factor*capacity)))
	}
}

// measureCapacity returns the commands per second of a closed loop.
func measureCapacity(leader *raft.Raft) float64 {
	propose := func() { load.Check(leader.Apply(make([]byte, commandBytes), 0).Error()) }
	// The first command opens connections.
	propose()

	began := time.Now()
	latencies := closedLoop(propose, func() bool { return time.Since(began) >= *capacityTime })
	return float64(len(latencies)) / time.Since(began).Seconds()
}

type call struct {
	planned  time.Time
	response chan response
}

type response struct {
	outcome string
	latency time.Duration
}

// offer starts count commands at even intervals in one second, without waiting for responses.
func offer(leader *raft.Raft, second time.Time, count int) []call {
	calls := make([]call, count)
	for number := range count {
		// Whole milliseconds limit the number of sleeps.
		planned := second.Add(time.Duration(number*1000/count) * time.Millisecond)
		time.Sleep(time.Until(planned))

		calls[number] = call{planned, make(chan response, 1)}
		go calls[number].propose(leader)
	}
	return calls
}

func (c call) propose(leader *raft.Raft) {
	// A timeout of zero would mean none.
	timeout := max(*deadline-time.Since(c.planned), time.Nanosecond)
	err := leader.Apply(make([]byte, commandBytes), timeout).Error()

	outcome := "unknown"
	if err == nil {
		outcome = "successful"
	} else if errors.Is(err, raft.ErrEnqueueTimeout) || errors.Is(err, raft.ErrNotLeader) {
		outcome = "refused"
	}
	c.response <- response{outcome, time.Since(c.planned)}
}

// wait enforces the deadline, because the timeout of Apply ends when the command is enqueued.
func (c call) wait() response {
	if len(c.response) > 0 {
		return <-c.response
	}

	select {
	case received := <-c.response:
		return received
	case <-time.After(*deadline + maxRefusalDelay - time.Since(c.planned)):
		return response{"unknown", *deadline}
	}
}

func report(seconds <-chan []call, began time.Time) {
	for calls := range seconds {
		var lines strings.Builder
		for _, call := range calls {
			response := call.wait()
			start := call.planned.Sub(began).Microseconds()
			fmt.Fprintln(&lines, response.outcome, start, response.latency.Microseconds())
		}
		fmt.Print(lines.String())
	}
}

func cpuTime() time.Duration {
	used := usage()
	return time.Duration(used.Utime.Nano() + used.Stime.Nano())
}

// sleeper is the Sleeper of src/overload/machines.rs. It has no ApplyBatch, with which each
// response would wait for the whole batch.
type sleeper struct {
	owed time.Duration
}

func (s *sleeper) Apply(*raft.Log) any {
	s.owed += *applyTime
	if s.owed < minSleep {
		return nil
	}

	began := time.Now()
	time.Sleep(s.owed)
	s.owed -= time.Since(began)
	return nil
}

func (*sleeper) Snapshot() (raft.FSMSnapshot, error) { return stateless{}, nil }
func (*sleeper) Restore(source io.ReadCloser) error  { return source.Close() }

const (
	commandBytes = 256
	minSleep     = time.Millisecond
	// Apply refuses a command at its deadline, so the refusal arrives slightly later.
	maxRefusalDelay = time.Second
	// Longer than a run, so that the report never delays the clients.
	maxUnreportedSeconds = 600
)
