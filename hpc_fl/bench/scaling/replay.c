/* Replays the calls of one rank on every rank of an MPI job, and prints the seconds of the slowest.
 *
 *     replay TRACE RANKS_PER_NODE
 *
 * A line of the trace is "CALL GROUP BYTES PEER TAG IN_PAIRS", as in trace.py. Each rank adds its own number to the
 * peer's, or combines the two by exclusive or if the ranks swap messages in pairs.
 * SimGrid's own replay tool ignores subgroups, which two levels need. */
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

typedef struct {
    char call[16], group[16];
    int bytes, peer, tag, in_pairs;
} Event;

static Event *read_trace(const char *path, int *count) {
    FILE *file = fopen(path, "r");
    Event *events = NULL, event;
    if (file == NULL) MPI_Abort(MPI_COMM_WORLD, 1);
    *count = 0;
    while (fscanf(file, "%15s %15s %d %d %d %d", event.call, event.group, &event.bytes, &event.peer,
                  &event.tag, &event.in_pairs) == 6) {
        events = realloc(events, (*count + 1) * sizeof(Event));
        events[(*count)++] = event;
    }
    fclose(file);
    return events;
}

static void replay(const Event *event, MPI_Comm group, char *out, char *in, int room, MPI_Request *requests,
                   int *started) {
    const char *call = event->call;
    int bytes = event->bytes, rank, size;
    MPI_Comm_rank(group, &rank);
    MPI_Comm_size(group, &size);
    int peer = event->in_pairs ? rank ^ event->peer : (rank + event->peer) % size;
    if (!strcmp(call, "isend")) MPI_Isend(out, bytes, MPI_BYTE, peer, event->tag, group, &requests[(*started)++]);
    else if (!strcmp(call, "irecv")) MPI_Irecv(in, room, MPI_BYTE, peer, event->tag, group, &requests[(*started)++]);
    else if (!strcmp(call, "wait")) MPI_Wait(&requests[event->peer], MPI_STATUS_IGNORE);
    else if (!strcmp(call, "allgather")) MPI_Allgather(out, bytes, MPI_BYTE, in, bytes, MPI_BYTE, group);
    else if (!strcmp(call, "alltoall")) MPI_Alltoall(out, bytes, MPI_BYTE, in, bytes, MPI_BYTE, group);
    else if (!strcmp(call, "allreduce")) MPI_Allreduce(out, in, bytes, MPI_BYTE, MPI_BOR, group);
    else if (!strcmp(call, "broadcast")) MPI_Bcast(in, bytes, MPI_BYTE, 0, group);
    else if (!strcmp(call, "barrier")) MPI_Barrier(group);
    else MPI_Abort(MPI_COMM_WORLD, 1);
}

int main(int argc, char **argv) {
    int rank, ranks, count, started = 0;
    MPI_Comm inside, across;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &ranks);
    Event *events = read_trace(argv[1], &count);
    int per_node = atoi(argv[2]);
    MPI_Comm_split(MPI_COMM_WORLD, rank / per_node, rank, &inside);
    MPI_Comm_split(MPI_COMM_WORLD, rank % per_node, rank, &across);

    size_t room = 1;
    for (const Event *event = events; event < events + count; event++) {
        size_t needed = (size_t)event->bytes * (strncmp(event->call, "all", 3) ? 1 : ranks);
        if (needed > room) room = needed;
    }
    /* All ranks share this memory, and SimGrid does not copy it. */
    char *out = SMPI_SHARED_MALLOC(room);
    char *in = SMPI_SHARED_MALLOC(room);
    MPI_Request *requests = malloc(count * sizeof(MPI_Request));

    /* The ranks leave a barrier at different times, so they start at one time of the simulated clock instead. */
    double start = 100;
    usleep(1e6 * (start - MPI_Wtime()));
    for (const Event *event = events; event < events + count; event++) {
        const char *name = event->group;
        MPI_Comm group = !strcmp(name, "inside") ? inside : !strcmp(name, "across") ? across : MPI_COMM_WORLD;
        replay(event, group, out, in, room, requests, &started);
    }
    MPI_Waitall(started, requests, MPI_STATUSES_IGNORE);
    double seconds = MPI_Wtime() - start, slowest;
    usleep(1e6 * start); /* The messages below must not delay a slower rank. */
    MPI_Reduce(&seconds, &slowest, 1, MPI_DOUBLE, MPI_MAX, 0, MPI_COMM_WORLD);
    if (rank == 0) printf("%.9f\n", slowest);
    MPI_Finalize();
    return 0;
}
