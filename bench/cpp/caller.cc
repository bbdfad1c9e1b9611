// Calls one method as fast as it answers, from gRPC's own C++ library: caller HOST:PORT METHOD SHAPE IN_FLIGHT SECONDS < REQUESTS
// SHAPE: unary; pipelined, one stream with so many requests unanswered; tokens, so many streams of answers to one request each.
// REQUESTS: messages, each after its length (4 bytes, little-endian), which are sent in turn. Prints: answers, failures, seconds, p50 and p99 in µs.
#include <grpcpp/generic/generic_stub.h>
#include <grpcpp/grpcpp.h>

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <deque>
#include <iostream>
#include <memory>
#include <string>
#include <vector>

using Clock = std::chrono::steady_clock;

struct Call {
  Call() { context.set_deadline(std::chrono::system_clock::now() + std::chrono::seconds(120)); }
  grpc::ClientContext context;
  grpc::ByteBuffer answer;
  grpc::Status status;
  Clock::time_point began = Clock::now();
  std::unique_ptr<grpc::GenericClientAsyncResponseReader> reader;
  std::unique_ptr<grpc::GenericClientAsyncReaderWriter> stream;
  enum { STARTING, ASKING, READING, ENDING } step = STARTING;
};

std::vector<grpc::ByteBuffer> read_requests() {
  std::vector<grpc::ByteBuffer> requests;
  uint32_t size;
  while (std::cin.read(reinterpret_cast<char*>(&size), sizeof size)) {
    std::string message(size, '\0');
    std::cin.read(message.data(), size);
    grpc::Slice slice(message);
    requests.emplace_back(&slice, 1);
  }
  return requests;
}

struct Run {
  grpc::GenericStub stub;
  std::string method;
  size_t in_flight;
  std::chrono::duration<double> lasts;
  std::vector<grpc::ByteBuffer> requests = read_requests();
  grpc::CompletionQueue queue;
  std::vector<double> latencies;
  size_t next = 0, failures = 0;
  Clock::time_point began = Clock::now();

  const grpc::ByteBuffer& request() { return requests[next++ % requests.size()]; }
  bool goes_on() const { return Clock::now() - began < lasts; }
  void answered(Clock::time_point since) { latencies.push_back(std::chrono::duration<double, std::micro>(Clock::now() - since).count()); }
  void ended(const grpc::Status& status) {
    if (!status.ok() && !failures++) std::cerr << status.error_message() << "\n";
  }
};

void unary(Run& run) {
  auto call = [&] {
    auto* made = new Call;
    made->reader = run.stub.PrepareUnaryCall(&made->context, run.method, run.request(), &run.queue);
    made->reader->StartCall();
    made->reader->Finish(&made->answer, &made->status, made);
  };
  for (size_t i = 0; i < run.in_flight; ++i) call();
  void* tag;
  bool ok;
  for (size_t open = run.in_flight; open && run.queue.Next(&tag, &ok);) {
    std::unique_ptr<Call> done(static_cast<Call*>(tag));
    run.answered(done->began);
    run.ended(done->status);
    if (run.goes_on()) call(); else --open;
  }
}

void pipelined(Run& run) {
  Call call;
  char written, read;  // their addresses tell what has completed
  void* tag;
  bool ok, is_writing = true, is_closed = false;
  std::deque<Clock::time_point> asked;
  call.stream = run.stub.PrepareCall(&call.context, run.method, &run.queue);
  call.stream->StartCall(&written);
  call.stream->Read(&call.answer, &read);
  while (run.queue.Next(&tag, &ok) && (ok || tag == &written)) {
    if (tag == &read) {
      run.answered(asked.front());
      asked.pop_front();
      call.stream->Read(&call.answer, &read);
    } else {
      is_writing = false;
    }
    if (is_writing || is_closed || asked.size() >= run.in_flight) continue;
    is_writing = true;
    is_closed = !run.goes_on();
    if (is_closed) {
      call.stream->WritesDone(&written);
    } else {
      asked.push_back(Clock::now());
      call.stream->Write(run.request(), &written);
    }
  }
  call.stream->Finish(&call.status, &call);
  for (int left = 1 + is_writing; left; --left) run.queue.Next(&tag, &ok);
  run.ended(call.status);
}

void tokens(Run& run) {
  auto begin = [&] {
    auto* made = new Call;
    made->stream = run.stub.PrepareCall(&made->context, run.method, &run.queue);
    made->stream->StartCall(made);
  };
  for (size_t i = 0; i < run.in_flight; ++i) begin();
  void* tag;
  bool ok;
  for (size_t open = run.in_flight; open && run.queue.Next(&tag, &ok);) {
    auto* call = static_cast<Call*>(tag);
    if (call->step == Call::ENDING) {
      run.ended(call->status);
      delete call;
      if (run.goes_on()) begin(); else --open;
    } else if (!ok) {
      call->step = Call::ENDING;
      call->stream->Finish(&call->status, call);
    } else if (call->step == Call::STARTING) {
      call->step = Call::ASKING;
      call->stream->WriteLast(run.request(), grpc::WriteOptions(), call);
    } else {
      if (call->step == Call::READING) run.answered(call->began);
      call->step = Call::READING;
      call->began = Clock::now();
      call->stream->Read(&call->answer, call);
    }
  }
}

int main(int count, char** words) {
  if (count != 6) return 2;
  const std::string shape = words[3];
  Run run{grpc::GenericStub(grpc::CreateChannel(words[1], grpc::InsecureChannelCredentials())), words[2], std::stoul(words[4]),
          std::chrono::duration<double>(std::atof(words[5]))};
  (shape == "unary" ? unary : shape == "pipelined" ? pipelined : tokens)(run);
  const double seconds = std::chrono::duration<double>(Clock::now() - run.began).count();
  auto& latencies = run.latencies;
  if (latencies.empty()) return 1;
  std::sort(latencies.begin(), latencies.end());
  std::printf("%zu %zu %.6f %.1f %.1f\n", latencies.size(), run.failures, seconds, latencies[latencies.size() / 2],
              latencies[latencies.size() * 99 / 100]);
  return run.failures ? 1 : 0;
}
