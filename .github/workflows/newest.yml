# Each week: the whole suite with the newest clients, ORMs and servers, and the exploration.
name: newest

on:
  schedule:
    - cron: "23 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suite:
    strategy:
      fail-fast: false
      matrix:
        server:
          - { image: "redis:latest", program: redis-server }
          - { image: "valkey/valkey:latest", program: valkey-server }
    runs-on: ubuntu-latest
    # The full tier takes about 160 minutes on two cores.
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: latest
      - name: Take the server out of its image
        run: |
          docker create --name server ${{ matrix.server.image }}
          sudo docker cp server:/usr/local/bin/${{ matrix.server.program }} /usr/local/bin/redis-server
          redis-server --version
      - name: Install PostgreSQL from its own packages
        run: |
          sudo apt-get update
          sudo apt-get install -y postgresql-common
          sudo /usr/share/postgresql-common/pgdg/apt.postgresql.org.sh -y
          sudo apt-get install -y postgresql
      - run: node tools/release/newest.mjs
      - run: npm run test:full

  explore:
    strategy:
      fail-fast: false
      matrix:
        client: [ioredis, pg, pg-single, supabase, supabase-resending]
        part: [1, 2, 3, 4, 5, 6]
    runs-on: ubuntu-latest
    # By a sample, each client of Supabase takes about 12 hours in all. GitHub allows a job six.
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: latest
      - run: npm run explore -- --client ${{ matrix.client }} --part ${{ matrix.part }}/6
