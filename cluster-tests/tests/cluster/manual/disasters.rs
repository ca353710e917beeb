//! Follows the page on disaster recovery with TLS, users and an encrypted repository, in a directory and in a bucket.

use anyhow::{Context, Result};
use cluster_tests::lines::blocks;
use cluster_tests::requires::tool;

use super::readme::{DISASTERS, page, run_lines, with_free_ports};
use crate::api::commands::check_printed;
use crate::backup::encryption::Keys;

const MINIO: &str = r#"
export AWS_ACCESS_KEY_ID=understudy AWS_SECRET_ACCESS_KEY=a-secret-key AWS_ENDPOINT_URL=http://127.0.0.1:7406
mkdir -p minio/bucket
HOME=$PWD MINIO_UPDATE=off MINIO_BROWSER=off MINIO_ROOT_USER=$AWS_ACCESS_KEY_ID MINIO_ROOT_PASSWORD=$AWS_SECRET_ACCESS_KEY \
  "$MINIO" server --address 127.0.0.1:7406 minio > minio.log 2>&1 &
until grep -q API: minio.log; do sleep 0.1; done
URL=s3://bucket/prefix
"#;

const PRODUCTION: &str = r#"
understudy cert node a b c s
understudy cert user admin
export UNDERSTUDY_ENDPOINTS=127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403 UNDERSTUDY_CLIENT_CA=certs/ca.crt
export UNDERSTUDY_CLIENT_CERT=certs/user-admin.crt UNDERSTUDY_CLIENT_KEY=certs/user-admin.key
serve() {
  understudy server --name $1 --data-dir $1 --listen $2 --peer-listen $3 $4 --disk-reserve 16MiB --wal-segment-size 1MiB \
    --tls-ca certs/ca.crt --tls-cert certs/node-$1.crt --tls-key certs/node-$1.key --archive-key-file key.txt 2>> $1.log &
  servers="$servers $!"
}
serve_all() {
  serve a 127.0.0.1:7401 127.0.0.1:7501 --config=node.toml
  serve b 127.0.0.1:7402 127.0.0.1:7502 --config=node.toml
  serve c 127.0.0.1:7403 127.0.0.1:7503 --config=node.toml
}
printf 'initial_admin = "admin"\ninitial_cluster = "a=127.0.0.1:7501,b=127.0.0.1:7502,c=127.0.0.1:7503"\n' > node.toml
serve_all
understudy put user/ada lovelace --timeout 60s
for node in 127.0.0.1:7401 127.0.0.1:7402 127.0.0.1:7403; do
  until understudy get user/ada --eventual --endpoints $node > /dev/null; do sleep 0.1; done
done
understudy config set archive_url=$URL archive_encryption=on archive_timeout=1h backup_schedule="0 2 * * *"
understudy user add ann --role readwrite --no-password
understudy backup create
kill -9 $servers
wait $servers || rm -r a b c
"#;

/// The site only seems lost. Nothing is archived unless the promotion has that done.
const UNDER_A_WRITER: &str = r#"
understudy get user/ada
understudy user list
id=$(understudy status | sed -n 's/^cluster *\([0-9a-f]*\),.*/\1/p')
serve s 127.0.0.1:7405 127.0.0.1:7505 "--standby-of $URL --system-id $id"
understudy status --wait-for s --endpoints 127.0.0.1:7405 --timeout 60s
while understudy incr count --timeout 10s > /dev/null; do echo >> acknowledged; done &
writer=$!
until test -s acknowledged; do sleep 0.1; done
PROMOTE
wait $writer
count=$(understudy get count --endpoints 127.0.0.1:7405)
test $count -ge $(wc -l < acknowledged)
test $count = $(understudy get count --eventual)
"#;

/// `repository` has the lines that set `URL`.
async fn follow_the_page(repository: &str) -> Result<()> {
    let text = page(DISASTERS)?.replace("\n   ", "\n").replace("s3://bucket/prefix", "$URL");
    let text = text.replace("10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400", "$UNDERSTUDY_ENDPOINTS");
    let settings = text.split("```").find_map(|block| block.strip_prefix("toml\n")).context("no settings")?;
    let start = format!("cat >> node.toml << END\n{settings}END\nserve_all\n");
    let restore = blocks(&text, Some("All disks are lost")).join(&start);
    // A wait that fails exits with 1. With 3, the node is there, but the cluster may need the others.
    let restore = restore.replace("; done", " || test $? = 3; done");
    let finish = blocks(&text, Some("Before clients return")).concat();
    let promote = UNDER_A_WRITER.replace("PROMOTE", &blocks(&text, Some("The first site is lost")).concat());

    let folder = tempfile::tempdir()?;
    std::fs::copy(Keys::new()?.flags()[1], folder.path().join("key.txt"))?;
    let lines = with_free_ports(&format!("{repository}{PRODUCTION}{restore}{finish}{promote}"))?;
    let output = run_lines(&lines, folder.path(), Vec::new()).await?;
    check_printed(&output, &["would restore", "fences cluster", "lovelace", "ann", "nothing is lost"])
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_return_from_a_directory_and_are_replaced_without_a_loss() -> Result<()> {
    follow_the_page("mkdir repository\nURL=file://$PWD/repository").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO"]
async fn three_nodes_return_from_a_bucket_and_are_replaced_without_a_loss() -> Result<()> {
    follow_the_page(&format!("MINIO='{}'{MINIO}", tool("MinIO", "UNDERSTUDY_MINIO")?.display())).await
}
