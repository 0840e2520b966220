/* A network with delays and rates between Linux network namespaces. It needs no netem in the kernel.
 *
 *     delayline HOSTS offload|packets
 *
 * The program creates a namespace with the TUN device "wan" for each host, and moves IP packets between these devices. So TCP is
 * real. The last byte of an IPv4 address is the number of its host, plus one. With `offload`, a packet is a TCP segment of up to
 * 64 KiB: that costs little CPU time, but is too coarse for slow links.
 *
 * It first prints one line for each host, with the path of its namespace. Then it answers each line on stdin with one line:
 *
 *     delay FROM TO MS            sets the delay in one direction, and ends a cut
 *     cut FROM TO                 drops all packets in one direction
 *     rate HOST MBIT QUEUE_MS     limits each direction of a host's link, behind a drop-tail queue; 0 Mbit/s is unlimited
 *     carried FROM TO             answers with the bytes that have arrived
 *
 * The end of stdin ends the program. A namespace ends with its last process.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <inttypes.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <linux/virtio_net.h>
#include <poll.h>
#include <sched.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

enum {
    HOSTS_MAX = 16,
    PACKETS_MAX = 1 << 20, /* on their way; further packets are dropped */
    PACKET_BYTES_MAX = 70000,
    READS_PER_TURN = 64,
    IPV4_HEADER_BYTES = 20, /* ends with the address of the receiver */
};

/* The shortest sleep. It gathers packets, and is also the precision of a delay. All times are seconds. */
static const double TICK = 200e-6;

typedef struct {
    double due;
    uint64_t serial; /* keeps the order of packets that are due at the same time */
    unsigned from;
    unsigned to;
    bool has_passed_link; /* of the receiver */
    size_t length;
    unsigned char data[];
} Packet;

/* One direction between two hosts. */
typedef struct {
    double delay;
    bool is_cut;
    double last_due; /* after a change of the delay, no packet overtakes an older one */
    uint64_t carried_bytes;
} Route;

typedef enum { OUTBOUND, INBOUND } Direction;

typedef struct {
    int device;
    double bytes_per_second; /* 0 is unlimited */
    double queue_seconds;
    double busy_until[2]; /* by direction */
} Host;

static Host hosts[HOSTS_MAX];
static unsigned host_count;
static Route routes[HOSTS_MAX][HOSTS_MAX];
static size_t offload_header_bytes; /* before the IP header of each packet */

/* A binary heap with the next due packet at its top. */
static Packet *heap[PACKETS_MAX];
static size_t heap_size;

static _Noreturn void fail(const char *action) {
    fprintf(stderr, "delayline: cannot %s: %m\n", action);
    exit(1);
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static bool is_before(const Packet *one, const Packet *other) {
    return one->due < other->due || (one->due == other->due && one->serial < other->serial);
}

static void heap_push(Packet *packet) {
    if (heap_size == PACKETS_MAX) {
        free(packet);
        return;
    }
    size_t index = heap_size++;
    while (index > 0 && is_before(packet, heap[(index - 1) / 2])) {
        heap[index] = heap[(index - 1) / 2];
        index = (index - 1) / 2;
    }
    heap[index] = packet;
}

static Packet *heap_pop(void) {
    Packet *top = heap[0];
    Packet *last = heap[--heap_size];
    size_t index = 0;
    for (size_t child = 1; child < heap_size; child = 2 * index + 1) {
        if (child + 1 < heap_size && is_before(heap[child + 1], heap[child])) child++;
        if (!is_before(heap[child], last)) break;
        heap[index] = heap[child];
        index = child;
    }
    heap[index] = last;
    return top;
}

/* Advances `time` to the moment when a packet has passed the link of a host. Returns false when the link's queue is full. */
static bool pass_link(Host *host, Direction direction, size_t length, double *time) {
    if (host->bytes_per_second == 0) return true;
    double start = host->busy_until[direction] > *time ? host->busy_until[direction] : *time;
    if (start - *time > host->queue_seconds) return false;
    *time = start + length / host->bytes_per_second;
    host->busy_until[direction] = *time;
    return true;
}

/* Puts a packet on its way, or drops it. */
static void send_packet(unsigned from, const unsigned char *data, size_t length) {
    static uint64_t serial;
    const unsigned char *ip = data + offload_header_bytes;
    if (length < offload_header_bytes + IPV4_HEADER_BYTES || ip[0] >> 4 != 4) return;
    unsigned to = ip[IPV4_HEADER_BYTES - 1] - 1u;
    if (to >= host_count) return;

    Route *route = &routes[from][to];
    double due = now();
    if (!pass_link(&hosts[from], OUTBOUND, length, &due) || route->is_cut) return;
    due += route->delay;
    if (due > route->last_due) route->last_due = due;

    Packet *packet = malloc(sizeof *packet + length);
    if (!packet) fail("store a packet");
    *packet = (Packet){.due = route->last_due, .serial = serial++, .from = from, .to = to, .length = length};
    memcpy(packet->data, data, length);
    heap_push(packet);
}

static void read_packets(unsigned from) {
    static unsigned char data[PACKET_BYTES_MAX];
    for (int count = 0; count < READS_PER_TURN; count++) {
        ssize_t length = read(hosts[from].device, data, sizeof data);
        if (length <= 0) return;
        send_packet(from, data, length);
    }
}

/* A packet is due twice: at the link of its receiver, and after that link. */
static void deliver_due_packets(void) {
    double time = now();
    while (heap_size > 0 && heap[0]->due <= time) {
        Packet *packet = heap_pop();
        Host *receiver = &hosts[packet->to];
        if (packet->has_passed_link) {
            if (write(receiver->device, packet->data, packet->length) > 0) {
                routes[packet->from][packet->to].carried_bytes += packet->length - offload_header_bytes;
            }
            free(packet);
        } else if (pass_link(receiver, INBOUND, packet->length, &packet->due)) {
            packet->has_passed_link = true;
            heap_push(packet);
        } else {
            free(packet);
        }
    }
}

static void answer(const char *line) {
    unsigned from, to;
    double ms, mbit;
    if (sscanf(line, "delay %u %u %lf", &from, &to, &ms) == 3 && from < host_count && to < host_count) {
        routes[from][to].delay = ms / 1e3;
        routes[from][to].is_cut = false;
        puts("ok");
    } else if (sscanf(line, "cut %u %u", &from, &to) == 2 && from < host_count && to < host_count) {
        routes[from][to].is_cut = true;
        puts("ok");
    } else if (sscanf(line, "rate %u %lf %lf", &from, &mbit, &ms) == 3 && from < host_count) {
        hosts[from].bytes_per_second = mbit * 1e6 / 8;
        hosts[from].queue_seconds = ms / 1e3;
        puts("ok");
    } else if (sscanf(line, "carried %u %u", &from, &to) == 2 && from < host_count && to < host_count) {
        printf("%" PRIu64 "\n", routes[from][to].carried_bytes);
    } else {
        puts("unknown command or host");
    }
}

/* Moves this process to a new namespace, and creates the device there. An open file keeps the namespace alive. */
static void create_host(Host *host) {
    if (unshare(CLONE_NEWNET) < 0) fail("create a network namespace");
    int namespace = open("/proc/self/ns/net", O_RDONLY);
    if (namespace < 0) fail("open the network namespace");

    host->device = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (host->device < 0) fail("open /dev/net/tun");
    bool has_offload = offload_header_bytes > 0;
    struct ifreq request = {.ifr_name = "wan", .ifr_flags = IFF_TUN | IFF_NO_PI | (has_offload ? IFF_VNET_HDR : 0)};
    if (ioctl(host->device, TUNSETIFF, &request) < 0) fail("create the device");
    if (has_offload && ioctl(host->device, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4) < 0) fail("turn offload on");
    printf("/proc/%d/fd/%d\n", getpid(), namespace);
}

static struct timespec time_to_next_packet(void) {
    double seconds = heap_size > 0 ? heap[0]->due - now() : 1;
    if (seconds < TICK) seconds = TICK;
    time_t whole = seconds;
    return (struct timespec){.tv_sec = whole, .tv_nsec = (seconds - whole) * 1e9};
}

int main(int argc, char **argv) {
    host_count = argc == 3 ? atoi(argv[1]) : 0;
    if (host_count == 0 || host_count > HOSTS_MAX) {
        fprintf(stderr, "usage: delayline HOSTS offload|packets, with 1 to %d hosts\n", HOSTS_MAX);
        return 2;
    }
    if (strcmp(argv[2], "offload") == 0) offload_header_bytes = sizeof(struct virtio_net_hdr);
    setvbuf(stdout, NULL, _IOLBF, 0);
    /* A buffer would hide commands from ppoll. */
    setvbuf(stdin, NULL, _IONBF, 0);

    struct pollfd inputs[HOSTS_MAX + 1];
    for (unsigned host = 0; host < host_count; host++) {
        create_host(&hosts[host]);
        inputs[host] = (struct pollfd){.fd = hosts[host].device, .events = POLLIN};
    }
    inputs[host_count] = (struct pollfd){.fd = STDIN_FILENO, .events = POLLIN};

    while (true) {
        deliver_due_packets();
        struct timespec limit = time_to_next_packet();
        if (ppoll(inputs, host_count + 1, &limit, NULL) <= 0) continue;
        for (unsigned host = 0; host < host_count; host++) {
            if (inputs[host].revents) read_packets(host);
        }
        if (inputs[host_count].revents) {
            char line[200];
            if (!fgets(line, sizeof line, stdin)) return 0;
            answer(line);
        }
    }
}
