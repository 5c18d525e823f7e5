/* An Ethernet switch that delays each IPv4 packet, for kernels without netem. Needs root.
 *
 * The switch serves all interfaces of its network namespace. A packet for 02:00:00:00:00:NN leaves
 * through the interface with the index NN, and through the queue that limits the rate there. The
 * machines need fixed neighbours, because the switch drops broadcasts.
 *
 * Packets wait in the receive queue of one socket, where the kernel notes their time of arrival.
 * Large packets of TCP stay in one piece, so the switch needs little CPU time. */
#include <arpa/inet.h>
#include <errno.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <linux/virtio_net.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>

#include "bench.h"

enum {
    QUEUE_BYTES = 512 << 20,
    SECOND_NS = 1000000000
};

static void set_option(int fd, int level, int name, int value)
{
    if (setsockopt(fd, level, name, &value, sizeof value) != 0)
        bench_fail("cannot set an option of the packet socket", strerror(errno));
}

static void wait_after_arrival(struct msghdr *message, long delay_ns)
{
    struct timespec due, now;
    const struct cmsghdr *arrival = CMSG_FIRSTHDR(message);
    if (arrival == NULL)
        bench_fail("cannot delay a packet", "it has no time of arrival");
    memcpy(&due, CMSG_DATA(arrival), sizeof due);
    due.tv_sec += (due.tv_nsec + delay_ns) / SECOND_NS;
    due.tv_nsec = (due.tv_nsec + delay_ns) % SECOND_NS;
    clock_gettime(CLOCK_REALTIME, &now);
    if (now.tv_sec < due.tv_sec || (now.tv_sec == due.tv_sec && now.tv_nsec < due.tv_nsec))
        clock_nanosleep(CLOCK_REALTIME, TIMER_ABSTIME, &due, NULL);
}

int main(int argc, char **argv)
{
    (void)argc;
    const struct words words =
        words_read(argv, "slow_switch delay-us=N", (const char *const[]){"delay-us", NULL});
    const long delay_ns = 1000 * words_number(&words, "delay-us", -1, 1000000);
    const int fd = socket(AF_PACKET, SOCK_RAW, htons(ETH_P_IP));
    if (fd < 0)
        bench_fail("cannot open a packet socket", strerror(errno));
    set_option(fd, SOL_PACKET, PACKET_VNET_HDR, 1);
    set_option(fd, SOL_SOCKET, SO_TIMESTAMPNS, 1);
    set_option(fd, SOL_SOCKET, SO_RCVBUFFORCE, QUEUE_BYTES);
    set_option(fd, SOL_SOCKET, SO_SNDBUFFORCE, QUEUE_BYTES);

    unsigned char packet[128 << 10];
    const unsigned char *destination = packet + sizeof(struct virtio_net_hdr);
    for (;;) {
        _Alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof(struct timespec))];
        struct msghdr message = {.msg_iov = &(struct iovec){packet, sizeof packet},
                                 .msg_iovlen = 1,
                                 .msg_control = control,
                                 .msg_controllen = sizeof control};
        const ssize_t bytes = recvmsg(fd, &message, 0);
        if (bytes < 0)
            bench_fail("cannot receive a packet", strerror(errno));
        if (destination[0] != 2)
            continue;
        wait_after_arrival(&message, delay_ns);
        const struct sockaddr_ll port = {.sll_family = AF_PACKET,
                                         .sll_protocol = htons(ETH_P_IP),
                                         .sll_ifindex = destination[ETH_ALEN - 1]};
        if (sendto(fd, packet, (size_t)bytes, 0, (const void *)&port, sizeof port) < 0 &&
            errno != ENOBUFS) /* a full queue drops the packet, as in any switch */
            bench_fail("cannot send a packet", strerror(errno));
    }
}
