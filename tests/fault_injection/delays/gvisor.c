/* For LD_PRELOAD: sockets answer as under a gVisor from before November 2025. */
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

int getsockopt(int fd, int level, int optname, void *restrict optval, socklen_t *restrict optlen)
{
    const int result = (int)syscall(SYS_getsockopt, fd, level, optname, optval, optlen);
    if (result == 0 && level == SOL_SOCKET && optname == SO_PEERCRED)
        ((struct ucred *)optval)->pid = getpid();
    if (result == 0 && level == IPPROTO_TCP && optname == TCP_INFO) {
        struct tcp_info *info = optval;
        *info = (struct tcp_info){.tcpi_state = info->tcpi_state,
                                  .tcpi_ca_state = info->tcpi_ca_state,
                                  .tcpi_rto = info->tcpi_rto,
                                  .tcpi_rtt = info->tcpi_rtt,
                                  .tcpi_rttvar = info->tcpi_rttvar,
                                  .tcpi_snd_ssthresh = info->tcpi_snd_ssthresh,
                                  .tcpi_snd_cwnd = info->tcpi_snd_cwnd};
    }
    return result;
}
