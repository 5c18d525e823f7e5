/* Delays IPv4 packets and loses some, for kernels without netem. Needs root.
 *
 *     delay_line INTERFACE DELAY_US LOSSES_PER_MILLION
 *
 * Each packet that arrives at the interface goes back to its sender after the delay.
 * tests/support/network.py routes all traffic between machines through such an interface. The program
 * prints an empty line when it is ready.
 *
 * Packets wait in the receive queue of one socket, where the kernel notes their time of arrival. TCP
 * passes many segments as one large packet, which saves much CPU time. A real link loses single
 * segments, so a loss splits the large packet into the parts before and after that segment. */
#include <arpa/inet.h>
#include <errno.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <linux/virtio_net.h>
#include <net/if.h>
#include <netinet/ip.h>
#include <netinet/tcp.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum {
    QUEUE_BYTES = 512 << 20,
    SECOND_NS = 1000000000,
    TIMER_SLACK_NS = 250000 /* one wake-up then serves several packets */
};

struct packet {
    struct virtio_net_hdr offload;
    struct ethhdr ethernet;
    struct iphdr ip; /* the machines use no IP options */
    struct tcphdr tcp;
    uint8_t rest[128 << 10]; /* TCP's options, and the payload */
};
_Static_assert(offsetof(struct packet, ip) == sizeof(struct virtio_net_hdr) + ETH_HLEN,
               "the headers follow each other without padding");

struct line {
    int fd;
    long delay_ns;
    long losses_per_million;
};

static _Noreturn void fail(const char *what)
{
    fprintf(stderr, "delay_line: cannot %s: %s\n", what, strerror(errno));
    exit(1);
}

static void set_option(int fd, int level, int name, int value)
{
    if (setsockopt(fd, level, name, &value, sizeof value) != 0)
        fail("set an option of the packet socket");
}

static int open_socket(const char *interface)
{
    const struct sockaddr_ll address = {.sll_family = AF_PACKET,
                                        .sll_protocol = htons(ETH_P_IP),
                                        .sll_ifindex = (int)if_nametoindex(interface)};
    if (address.sll_ifindex == 0)
        fail("find the interface");
    const int fd = socket(AF_PACKET, SOCK_RAW, 0);
    if (fd < 0)
        fail("open a packet socket");
    set_option(fd, SOL_PACKET, PACKET_VNET_HDR, 1);
    set_option(fd, SOL_SOCKET, SO_TIMESTAMPNS, 1);
    set_option(fd, SOL_SOCKET, SO_RCVBUFFORCE, QUEUE_BYTES);
    set_option(fd, SOL_SOCKET, SO_SNDBUFFORCE, QUEUE_BYTES);
    if (bind(fd, (const void *)&address, sizeof address) != 0)
        fail("bind the packet socket");
    return fd;
}

static void sleep_until(struct timespec since, long delay_ns)
{
    struct timespec now;
    const struct timespec due = {since.tv_sec + (since.tv_nsec + delay_ns) / SECOND_NS,
                                 (since.tv_nsec + delay_ns) % SECOND_NS};
    clock_gettime(CLOCK_REALTIME, &now);
    if (now.tv_sec < due.tv_sec || (now.tv_sec == due.tv_sec && now.tv_nsec < due.tv_nsec))
        clock_nanosleep(CLOCK_REALTIME, TIMER_ABSTIME, &due, NULL);
}

/* Returns the bytes of the next packet, when its delay is over. */
static size_t receive_delayed(const struct line *line, struct packet *packet)
{
    _Alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof(struct timespec))];
    struct msghdr message = {.msg_iov = &(struct iovec){packet, sizeof *packet},
                             .msg_iovlen = 1,
                             .msg_control = control,
                             .msg_controllen = sizeof control};
    struct timespec arrival;
    const ssize_t bytes = recvmsg(line->fd, &message, 0);
    const struct cmsghdr *stamp = CMSG_FIRSTHDR(&message);
    if (bytes < 0 || stamp == NULL)
        fail("receive a packet");
    memcpy(&arrival, CMSG_DATA(stamp), sizeof arrival);
    sleep_until(arrival, line->delay_ns);
    return (size_t)bytes;
}

static void address_to_sender(struct ethhdr *header)
{
    const struct ethhdr received = *header;
    memcpy(header->h_dest, received.h_source, ETH_ALEN);
    memcpy(header->h_source, received.h_dest, ETH_ALEN);
}

static bool is_lost(const struct line *line)
{
    return random() % 1000000 < line->losses_per_million;
}

static void send_pieces(const struct line *line, struct iovec *pieces, size_t n)
{
    const struct msghdr message = {.msg_iov = pieces, .msg_iovlen = n};
    if (sendmsg(line->fd, &message, 0) < 0 && errno != ENOBUFS) /* a full queue drops the packet */
        fail("send a packet");
}

static void set_ip_length(struct iphdr *ip, size_t bytes)
{
    uint16_t words[sizeof *ip / 2];
    uint32_t sum = 0;
    ip->tot_len = htons((uint16_t)bytes);
    ip->check = 0;
    memcpy(words, ip, sizeof words);
    for (size_t i = 0; i < sizeof words / sizeof *words; i++)
        sum += words[i];
    while (sum > UINT16_MAX)
        sum = (sum & UINT16_MAX) + (sum >> 16);
    ip->check = (uint16_t)~sum;
}

static size_t header_bytes(const struct packet *packet)
{
    return offsetof(struct packet, tcp) + 4 * (size_t)packet->tcp.doff;
}

/* Sends the payload from `begin` to before `end`. The kernel computes TCP's checksum only for a real
 * device, so that needs no repair. */
static void send_segments(const struct line *line, struct packet *packet, size_t begin, size_t end)
{
    const size_t headers = header_bytes(packet);
    const uint32_t sequence = packet->tcp.seq;
    const struct virtio_net_hdr offload = packet->offload;
    if (begin == end)
        return;
    packet->tcp.seq = htonl(ntohl(sequence) + (uint32_t)begin);
    set_ip_length(&packet->ip, headers - offsetof(struct packet, ip) + end - begin);
    if (end - begin <= offload.gso_size)
        packet->offload.gso_type = VIRTIO_NET_HDR_GSO_NONE;
    struct iovec pieces[] = {{packet, headers}, {(char *)packet + headers + begin, end - begin}};
    send_pieces(line, pieces, 2);
    packet->tcp.seq = sequence;
    packet->offload = offload;
}

static void send_large_packet(const struct line *line, struct packet *packet, size_t bytes)
{
    const size_t payload = bytes - header_bytes(packet), segment = packet->offload.gso_size;
    const bool ends_stream = packet->tcp.fin;
    size_t unsent = 0;
    packet->tcp.fin = false;
    for (size_t at = 0; at < payload; at += segment) {
        if (!is_lost(line))
            continue;
        send_segments(line, packet, unsent, at);
        unsent = MIN(at + segment, payload);
    }
    packet->tcp.fin = ends_stream;
    send_segments(line, packet, unsent, payload);
}

int main(int argc, char **argv)
{
    static struct packet packet;
    if (argc != 4) {
        fputs("usage: delay_line INTERFACE DELAY_US LOSSES_PER_MILLION\n", stderr);
        return 2;
    }
    const struct line line = {.fd = open_socket(argv[1]),
                              .delay_ns = 1000 * strtol(argv[2], NULL, 10),
                              .losses_per_million = strtol(argv[3], NULL, 10)};
    prctl(PR_SET_TIMERSLACK, TIMER_SLACK_NS);
    srandom((unsigned)getpid());
    puts("");
    fflush(stdout);
    for (;;) {
        const size_t bytes = receive_delayed(&line, &packet);
        address_to_sender(&packet.ethernet);
        if (packet.offload.gso_type == VIRTIO_NET_HDR_GSO_TCPV4)
            send_large_packet(&line, &packet, bytes);
        else if (!is_lost(&line))
            send_pieces(&line, &(struct iovec){&packet, bytes}, 1);
    }
}
