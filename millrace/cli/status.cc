// millrace status: this user's running scripts with workers.
#include <utility>

#include "millrace/cli/commands.h"
#include "millrace/comm/launch/job_status.h"

namespace millrace::cli {

int run_status(Output& output) {
  std::vector<Value> jobs = running_jobs();
  if (jobs.empty()) {
    output.text("no script of this user runs with workers on this machine\n");
  }
  for (const Value& job : jobs) {
    output.text(describe_job(job));
  }
  Value answer = Value::map();
  answer.set("jobs", Value::list(std::move(jobs)));
  output.document(answer);
  return 0;
}

}  // namespace millrace::cli
