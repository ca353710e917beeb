# Refuses a project from the flag -p whose volumes nobody has named. Compose gives this file projects/PROJECT/.env, if that exists.
x-volumes: "${KNOWN_VOLUMES:?with -p NAME, set COMPOSE_VOLUME_PREFIX to NAME for a new cluster, or to docker for one that has run without that variable}"
