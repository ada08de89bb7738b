// Package load measures clients in a closed loop, like src/load.rs. Each client waits for the
// response to one command before it sends the next one.
package load

import (
	"flag"
	"fmt"
	"log"
	"net"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

var (
	// Clients is the number of clients in a closed loop.
	Clients  = flag.Int("clients", 64, "the number of clients")
	size     = flag.Int("bytes", 256, "the size of a command")
	duration = flag.Duration("time", time.Second, "the duration of the measurement")
)

// Propose replicates one command of the client with this number.
type Propose func(client int, command []byte) error

// Measure prints commands per second, the median and the 99th percentile of the latency in
// microseconds, and the processor time per command in microseconds. This time includes that of the
// servers, if they are other processes.
func Measure(propose Propose, servers ...*os.Process) {
	run(propose, *duration/4)
	cpu, began := processorTime(servers), time.Now()
	latencies := run(propose, *duration)
	cpu, elapsed := processorTime(servers)-cpu, time.Since(began)

	count := len(latencies)
	slices.Sort(latencies)
	percentile := func(percent int) float64 {
		return float64(latencies[(count-1)*percent/100].Nanoseconds()) / 1e3
	}
	rate := float64(count) / elapsed.Seconds()
	perCommand := float64(cpu.Microseconds()) / float64(count)
	fmt.Printf("%f %f %f %f\n", rate, percentile(50), percentile(99), perCommand)
}

// Check ends the program after an error.
func Check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// run returns the latency of each command.
func run(propose Propose, duration time.Duration) []time.Duration {
	var stop atomic.Bool
	var group sync.WaitGroup
	command := make([]byte, *size)
	latencies := make([][]time.Duration, *Clients)
	for client := range *Clients {
		group.Add(1)
		go func() {
			defer group.Done()
			for !stop.Load() {
				began := time.Now()
				Check(propose(client, command))
				latencies[client] = append(latencies[client], time.Since(began))
			}
		}()
	}
	time.Sleep(duration)
	stop.Store(true)
	group.Wait()
	return slices.Concat(latencies...)
}

// processorTime returns the processor time of this process and, on Linux, of the other ones.
func processorTime(others []*os.Process) time.Duration {
	var usage syscall.Rusage
	Check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	total := time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
	for _, other := range others {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", other.Pid))
		Check(err)
		_, afterName, _ := strings.Cut(string(status), ")")
		// User and system time, in hundredths of a second.
		for _, field := range strings.Fields(afterName)[11:13] {
			ticks, err := strconv.Atoi(field)
			Check(err)
			total += time.Duration(ticks) * 10 * time.Millisecond
		}
	}
	return total
}

// FreeAddresses returns addresses on loopback whose ports are free now.
func FreeAddresses(count int) []string {
	var addresses []string
	for range count {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		Check(err)
		defer listener.Close()
		addresses = append(addresses, listener.Addr().String())
	}
	return addresses
}
