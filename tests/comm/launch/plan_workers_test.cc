#include "millrace/comm/launch/plan_workers.h"

#include <fmt/format.h>
#include <gmock/gmock.h>

#include <map>

#include "millrace/base/host_name.h"
#include "millrace/base/port_range.h"
#include "millrace/base/text.h"
#include "millrace/comm/launch/run_script.h"

namespace millrace {
namespace {

using ::testing::ElementsAre;
using ::testing::HasSubstr;

// Other hosts are URLs, so that no name service is asked.
class PlanWorkersTest : public ::testing::Test {
 protected:
  GetVariable get() const {
    return [this](const char* name) {
      const auto found = variables_.find(name);
      return found == variables_.end() ? nullptr : found->second.c_str();
    };
  }

  std::vector<std::string> processes(const std::vector<std::string>& lines,
                                     const LaunchOptions& options = {}) const {
    std::vector<std::string> texts;
    for (const PlannedProcess& each : plan_workers(options, lines, get()).processes) {
      texts.push_back(trim(fmt::format("{}{} {} {}", each.is_remote ? "ssh " : "", each.host,
                                       each.local_process, join(each.devices, ","))));
    }
    return texts;
  }

  static std::string error_of(const std::function<void()>& call) {
    try {
      call();
    } catch (const Error& error) {
      EXPECT_EQ(error.code(), ErrorCode::kInvalidArgument);
      return error.what();
    }
    return "accepted";
  }

  std::map<std::string, std::string> variables_;
};

TEST_F(PlanWorkersTest, ThisHostComesFirstAndIsAddedIfNoneNamesIt) {
  EXPECT_THAT(processes({"ssh://a", "me@127.0.0.1", "localhost"}),
              ElementsAre("me@127.0.0.1 0", "ssh ssh://a 0", "localhost 1"));
  EXPECT_THAT(processes({"ssh://localhost:2222"}),
              ElementsAre(own_host_name() + " 0", "ssh ssh://localhost:2222 0"));
  EXPECT_THAT(processes({own_host_name()}), ElementsAre(own_host_name() + " 0"));
  EXPECT_THAT(processes({}, {.processes = 2}), ElementsAre("localhost 0", "localhost 1"));
}

TEST_F(PlanWorkersTest, SlotsDivideTheDevicesOfTheirHost) {
  EXPECT_THAT(
      processes({"localhost devices=cuda:3", "ssh://a devices=cuda:0,cuda:1,cuda:2 slots=2",
                 "ssh://b slots=2 devices=cuda:1"}),
      ElementsAre("localhost 0 cuda:3", "ssh ssh://a 0 cuda:0", "ssh ssh://a 1 cuda:1,cuda:2",
                  "ssh ssh://b 0 cuda:1", "ssh ssh://b 1 cuda:1"));
}

TEST_F(PlanWorkersTest, ProcessesTakeTheFirstSlots) {
  EXPECT_THAT(processes({"localhost", "ssh://a slots=4"}, {.processes = 2}),
              ElementsAre("localhost 0", "ssh ssh://a 0"));
  EXPECT_THAT(error_of([&] { processes({"localhost"}, {.processes = 2}); }), HasSubstr("2 slots"));
  EXPECT_THAT(error_of([&] { processes({"localhost slots=5000"}); }), HasSubstr("at most 4096"));
}

TEST_F(PlanWorkersTest, BadLinesAreRejected) {
  for (const char* line : {"a devices=", "a devices=0,1", "a devices=cuda:0,", "a devices=cuda:x",
                           "a devices=cuda:0,cuda:0", "a gpus=2", "a slots=1 slots=2",
                           "a program=millrace", "-oProxyCommand=x", ""}) {
    EXPECT_THAT(error_of([&] { processes({line}); }), HasSubstr("hosts: expected")) << line;
  }
}

TEST_F(PlanWorkersTest, OtherHostsGetAnAddressThatIsNotLoopback) {
  const auto address = [this](const std::vector<std::string>& lines) {
    return plan_workers({}, lines, get()).address;
  };
  EXPECT_EQ(address({own_host_name(), "localhost"}), "127.0.0.1");
  EXPECT_EQ(address({"localhost", "ssh://a"}), own_host_name());
  variables_ = {{"MASTER_ADDR", "head"}, {"MASTER_PORT", "4000"}};
  EXPECT_EQ(address({"localhost", "ssh://a"}), "head");
  EXPECT_EQ(plan_workers({}, {"ssh://a"}, get()).port, 4000);
}

TEST_F(PlanWorkersTest, WorkersOfAnotherLauncherNeedASecret) {
  variables_ = {{"SLURM_PROCID", "1"},
                {"SLURM_NTASKS", "2"},
                {"SLURM_JOB_ID", "7"},
                {"SLURM_JOB_NODELIST", "n[1-2]"},
                {"MILLRACE_PORTS", "29600-29609"}};
  EXPECT_THAT(error_of([&] { find_worker_world({}, get()); }),
              HasSubstr("MILLRACE_SECRET=$(openssl rand -hex 32) srun"));
  variables_["MILLRACE_SECRET"] = "0123456789abcdef";
  EXPECT_EQ(find_worker_world({}, get()).store_port, 29600);
}

TEST_F(PlanWorkersTest, MpirunNeedsAnAddressOnlyAcrossHosts) {
  variables_ = {{"OMPI_COMM_WORLD_RANK", "1"},
                {"OMPI_COMM_WORLD_SIZE", "2"},
                {"OMPI_COMM_WORLD_LOCAL_SIZE", "2"},
                {"MILLRACE_SECRET", "0123456789abcdef"}};
  const WorldPlace place = find_worker_world({}, get());
  EXPECT_EQ(place.engine, "gloo");
  EXPECT_EQ(place.store_host, "127.0.0.1");
  EXPECT_GE(place.store_port, kFirstStorePort);
  variables_["OMPI_COMM_WORLD_LOCAL_SIZE"] = "1";
  EXPECT_THAT(error_of([&] { find_worker_world({}, get()); }), HasSubstr("-x MASTER_ADDR"));
}

TEST_F(PlanWorkersTest, PortsAreARange) {
  EXPECT_FALSE(parse_port_range(""));
  EXPECT_THAT(parse_port_range("7-9")->candidates(), ElementsAre(9, 8, 7));
  for (const char* text : {"7", "7-", "-7", "9-7", "0-7", "7-65536", "7-9,11", "a-b"}) {
    EXPECT_THAT(error_of([&] { parse_port_range(text); }), HasSubstr("MILLRACE_PORTS: expected"))
        << text;
  }
}

TEST_F(PlanWorkersTest, TheScriptKeepsTheVariablesOfItsJob) {
  for (const char* name : {"LOCAL_RANK", "TORCHELASTIC_RUN_ID", "SLURM_NTASKS", "SLURM_PROCID",
                           "OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "MILLRACE_SECRET"}) {
    EXPECT_TRUE(is_launcher_variable(name)) << name;
  }
  for (const char* name : {"SLURM_JOB_ID", "SLURM_ARRAY_TASK_ID", "CUDA_VISIBLE_DEVICES",
                           "MILLRACE_PORTS", "GLOO_SOCKET_IFNAME", "RANKING"}) {
    EXPECT_FALSE(is_launcher_variable(name)) << name;
  }
}

}  // namespace
}  // namespace millrace
