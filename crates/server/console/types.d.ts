// The parts of the answers that the page uses. The messages of the same names in proto/understudy/v1 describe the fields.

declare const uPlot: typeof import("uplot");

type Child = Node | string | number | false | null | undefined | Child[];
type Tone = "good" | "warn" | "bad" | "plain";
/** RFC 3339. */
type Time = string | null;

interface View {
  title: string;
  /** Called every second while the view is shown. */
  refresh?(overview: Overview): void;
  render(overview: Overview): Child;
}

interface Position {
  timeline: number;
  lsn: number;
}

interface Progress {
  bytes_total: number;
  bytes_done: number;
}

interface MemberStatus {
  name: string;
  role: string;
  state: string;
  sync_state: string;
  raft_role: string;
  site: string;
  problem: string;
  damaged: boolean;
  lag_bytes: number;
  upstream: string;
  relayed: boolean;
  voter: boolean;
  non_voter: boolean;
  failover_priority: number;
  http_address: string;
  address: string;
  binary_version: string;
  binary_commit: string;
  disk_free_bytes: number | null;
  usage: StorageUsage | null;
  data_age_ms: number | null;
  apply_delay_ms: number | null;
  seed: Progress | null;
  backups: (Progress & { phase: string; fetched?: boolean })[];
  repository: RepositoryHealth | null;
  waiting?: boolean;
}

interface RepositoryHealth {
  restorable_from: Time;
  restorable_until: Time;
  check_time: Time;
  problems: number;
  problem: string;
  failing: boolean;
}

interface StatusResponse {
  system_id: string;
  generation: number;
  timeline: number;
  time: string;
  answered_by: string;
  primary: string;
  writable: boolean;
  not_writable_reason: string;
  election: { timeline: number; reason: string; blocked: string } | null;
  sync: { mode: string; synchronous_standby_names: string; members: string[]; acks: number };
  sync_problem: string;
  members: MemberStatus[];
  failover_off: boolean;
  scheduled: string;
  tolerates_for_writes: number;
  tolerates_for_data: number;
  site_losses: { site: string; outcome: string; advice: string }[];
  access_enabled: boolean;
  archive: { place: string; waiting_bytes: number; error: string; encrypted: boolean } | null;
  recovery: { url: string; paused: boolean; problem: string } | null;
  task_problems: { task: string; problem: string }[];
}

interface TimelineEntry {
  timeline: number;
  parent: number;
  switch_lsn: number;
  node: string;
  reason: string;
  time: Time;
  outage_ms: number | null;
}

interface ClusterEvent {
  time: Time;
  text: string;
}

interface WaitingResponse {
  total: number;
  commits: { lsn: number; level: string; waited_ms: number | null; nodes: string[]; why: string }[];
}

type Sample = [
  time: number,
  commits: number | null,
  meanUs: number | null,
  p99Us: number | null,
  lag: number | null,
  reads: number | null,
];

interface Overview {
  status: StatusResponse;
  timelines: TimelineEntry[];
  user: string;
  may_change: boolean;
  is_outside: boolean;
  is_cut_off: boolean;
  serves_reads: boolean;
  /** Base64. */
  granted?: string[];
  monitor: {
    events: ClusterEvent[];
    explain: { summary: string; candidates: { name: string; why_not: string }[] };
    waiting: WaitingResponse | null;
    samples: Sample[];
    backup: { ended_ms: number; id: string; problem: string } | null;
  } | null;
}

interface ListBackupsResponse {
  url: string;
  backups: { id: string; label: string; node: string; position: Position | null; end_time: Time; bytes: number }[];
  unreadable: string[];
  restorable: {
    spans: { from_time: Time; until_time: Time; from_lsn: number; until_lsn: number; problem: string }[];
    restore_points: { name: string; position: Position | null; time: Time }[];
    partial: boolean;
    problem: string;
  } | null;
}

interface Slot {
  name: string;
  kind: string;
  active: boolean;
  active_by: string;
  idle_ms: number | null;
  confirmed: Position | null;
  retained_bytes: number;
  wal_status: string;
}

interface Subscription {
  name: string;
  state: string;
  reason: string;
  source: { endpoints: string[] };
  lag_bytes: number;
  applied_commits: number;
  conflicts: number;
  dropped_changes: number;
}

interface PreparedTransaction {
  global_id: string;
  user: string;
  age_ms: number | null;
  writes: number;
  reads: number;
}

interface Setting {
  name: string;
  value: string;
  default_value: string;
  bounds: string;
  origin: string;
  scope: string;
  pending_restart: boolean;
  takes_effect: string;
  doc: string;
  problem: string;
}

interface Key {
  /** Base64. */
  key: string;
  version: string;
  writes: number;
  ttl_ms: number | null;
}

interface Value {
  /** Base64. */
  beginning: string;
  size: number;
  version: string;
}

interface DataAmount {
  keys: number;
  bytes: number;
  history_bytes: number;
  estimated: boolean;
}

interface StorageUsage {
  data: DataAmount;
  store_bytes: number;
  wal_bytes: number;
}

interface MemberUsage {
  name: string;
  usage: StorageUsage | null;
  wal_holders: { name: string; bytes: number }[];
  disk_free_bytes: number | null;
  problem: string;
}

interface ActiveKeys {
  /** The key, with escapes. */
  text: string;
  is_prefix: boolean;
  hidden: boolean;
}

interface CallActivity {
  method: string;
  duration_ms: number | null;
  stages: { name: string; duration_ms: number | null }[];
  keys: ActiveKeys | null;
}

interface ClientActivity {
  node: string;
  api: string;
  user: string;
  address: string;
  agent: string;
  open_connections: number;
  calls_per_second: number;
  reads_per_second: number;
  writes_per_second: number;
  received_bytes_per_second: number;
  sent_bytes_per_second: number;
  watches: number;
  leases: number;
  oldest_call: CallActivity | null;
  busiest_prefix: ActiveKeys | null;
}

interface ActivityResponse {
  clients: ClientActivity[];
  clients_total: number;
  prefixes: { keys: ActiveKeys | null; reads_per_second: number; writes_per_second: number }[];
  slow_calls: { end_time: Time; node: string; api: string; user: string; address: string; call: CallActivity }[];
  missing: { name: string; problem: string }[];
}

/** The prefixes are in base64. */
interface CommitSummary {
  position: Position | null;
  time_us: number;
  user: string;
  kind: string;
  puts: number;
  put_prefix: string;
  deletes: number;
  delete_prefix: string;
}

/** The answer of each call. */
interface Calls {
  login: { token: string };
  overview: Overview;
  history: { timelines: TimelineEntry[]; events: ClusterEvent[] | null };
  doctor: { findings: { failing: boolean; problem: string; advice: string }[]; examined: string[] };
  backups: ListBackupsResponse;
  slots: { slots: Slot[] };
  subscriptions: { subscriptions: Subscription[] };
  prepared: { transactions: PreparedTransaction[] };
  settings: { settings: Setting[]; answered_by: string };
  usage: {
    answered_by: string;
    total: DataAmount;
    parts: { name: string; amount: DataAmount }[];
    other: DataAmount;
    largest_values: { key: string; bytes: number }[];
  };
  disks: { nodes: MemberUsage[] };
  activity: ActivityResponse;
  changes: { commits: CommitSummary[] };
  keys: { folders: string[]; keys: Key[]; next: string; partial?: boolean };
  values: { values: (Value | null)[] };
  switchover: { from: string; to: string; timeline: number; paused_ms: number | null; missed_reason?: string };
  set: { changes: { name: string; before: string; after: string }[]; warning: string };
  backup: object;
}
