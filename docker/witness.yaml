# Two nodes with data and a witness: c votes, and stores nothing that clients write. Only for a new cluster, because a node with
# data cannot become a witness.
#
#   docker compose -f docker/compose.yaml -f docker/witness.yaml up -d

services:
  c:
    command: [server, --name, c, --data-dir, /var/lib/understudy, --listen, "0.0.0.0:7400", --http-listen, "0.0.0.0:7480", --advertise, "c:7400",
              --http-advertise, "${UNDERSTUDY_HTTP_ADVERTISE_C:-127.0.0.1:7483}",
              --peer-listen, "0.0.0.0:7500", --initial-cluster, "a=a:7500,b=b:7500,c=c:7500", --witness]
